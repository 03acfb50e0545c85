// Bytes, times and names as people read them.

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

// Neither some nor nearly all is said to be nothing, or all.
export function percent(part, whole) {
  if (part <= 0 || whole <= 0) return "0 %";
  if (part >= whole) return "100 %";
  return `${Math.min(99, Math.max(1, Math.round((part * 100) / whole)))} %`;
}

export function count(number, one, many = `${one}s`) {
  return `${number.toLocaleString("en")} ${number === 1 ? one : many}`;
}

// Where the bytes of a pull came from.
export function origin(pull) {
  const { from_peers: members, from_source: source } = pull;
  if (members + source === 0) return "this pull fetched nothing";
  if (members === 0) return "all from the registry";
  const from = pull.peers ? count(pull.peers, "member") : "members";
  return source === 0 ? `all from ${from}` : `${percent(members, members + source)} from ${from}`;
}

// As in the agent's log.
export function clock(date) {
  return date.toLocaleTimeString([], { hourCycle: "h23", hour: "2-digit", minute: "2-digit", second: "2-digit" });
}

// A paragraph about a source that is down.
export function outage({ source, since, cause }) {
  const start = new Date(since);
  return make("p", "", make("strong", "", `${source} is down`), `, since ${start.toLocaleDateString()} ${clock(start)}: ${cause}`);
}

// Without the port, which is the same everywhere but on test machines.
export function host(address) {
  return address.replace(/:\d+$/, "").replace(/^\[|\]$/g, "");
}

// The first of a list, and how many more there are.
export function named(names, max = 6) {
  const more = names.length - max;
  return names.slice(0, max).join(", ") + (more > 0 ? ` and ${more} more` : "");
}

// An element with text or other elements in it. Text stays text.
export function make(tag, className = "", ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

// Changes the text of an element if it is another: most of the page is as it was half a second ago.
export function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Text in which commands stand between backticks.
export function marked(text) {
  return text.split("`").map((part, at) => (at % 2 === 1 ? make("code", "", part) : part));
}
