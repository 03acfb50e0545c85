// Formats bytes, times and names for people, and builds elements.

const UNITS = [[2 ** 40, "TiB"], [2 ** 30, "GiB"], [2 ** 20, "MiB"], [2 ** 10, "KiB"]];

export function size(bytes) {
  const [unit, name] = UNITS.find(([unit]) => bytes >= unit) ?? UNITS.at(-1);
  const count = bytes / unit;
  return `${count.toFixed(count < 100 && bytes > 0 ? 1 : 0)} ${name}`;
}

export function seconds(ms) {
  if (ms < 60_000) return `${(ms / 1000).toFixed(1)} s`;
  return `${Math.floor(ms / 60_000)} min ${Math.round((ms % 60_000) / 1000)} s`;
}

// Returns a percentage. It is 0 or 100 only if that is exact.
export function percent(part, whole) {
  if (part <= 0 || whole <= 0) return "0 %";
  if (part >= whole) return "100 %";
  return `${Math.min(99, Math.max(1, Math.round((part * 100) / whole)))} %`;
}

export function count(number, one, many = `${one}s`) {
  return `${number.toLocaleString("en")} ${number === 1 ? one : many}`;
}

// Describes where the bytes of a layer or a file came from.
export function origin({ what, name, from_peers: peers, from_source: source }) {
  // Only an image has a short name that differs from its full one.
  const upstream = what === name && name.includes("/") ? name.split("/")[0] : "the registry";
  if (peers + source === 0) return "nothing downloaded";
  if (peers === 0) return `all from ${upstream}`;
  return source === 0 ? "all from peers" : `${percent(peers, peers + source)} from peers`;
}

// Formats a time of day with 24 hours, as in the agent's log.
export function clock(date) {
  return date.toLocaleTimeString([], { hourCycle: "h23", hour: "2-digit", minute: "2-digit", second: "2-digit" });
}

// Returns a paragraph about an upstream that is down.
export function outage({ source, since, cause }) {
  const start = new Date(since);
  return make("p", "", make("strong", "", `${source} is down`), `, since ${start.toLocaleDateString()} ${clock(start)}: ${cause}`);
}

// Returns an address without its port, which differs between nodes only on test machines.
export function host(address) {
  return address.replace(/:\d+$/, "").replace(/^\[|\]$/g, "");
}

// Lists the first `max` names, and says how many more there are.
export function named(names, max = 6) {
  const more = names.length - max;
  return names.slice(0, max).join(", ") + (more > 0 ? ` and ${more} more` : "");
}

// Creates an element with children. Strings become text nodes, and are never parsed as HTML.
export function make(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

// Sets an element's text only if it differs, because most updates change little.
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Splits text at backticks, and wraps the commands between them in <code> elements.
export function marked(text) {
  return text.split("`").map((part, at) => (at % 2 === 1 ? make("code", "", part) : part));
}
