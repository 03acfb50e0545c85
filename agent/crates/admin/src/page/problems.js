// The list of this node's problems, with their remedies, and the details of all health checks.

import { displayName, onMissing } from "./members.js";
import { clock, count, make, marked, named, outage, write } from "./words.js";

// The heading for each failed check.
const TITLES = {
  configuration: "The configuration is invalid",
  "hand-over": "The last reload or upgrade has failed",
  renewal: "A replaced certificate or secret cannot be used",
  secret: "The cluster's secret is missing, or differs from that of other nodes",
  members: "No other agent answers",
  isolation: "This agent cannot download from its peers",
  tcp: "TCP is blocked between nodes, which costs CPU time",
  cache: "The cache is unusable",
  certificates: "A certificate expires soon, is not valid, or lacks a host",
  clients: "The container runtime does not pull through darter",
  runtime: "The container runtime is not connected to darter",
  requests: "Pulls fail, or bypass darter",
  tunnels: "Images bypass darter through tunnels",
  images: "Images may be missing in an outage",
  hold: "An image or model that this node must have is missing",
  credential_provider: "The kubelet's credential provider does not work",
};

const amiss = document.getElementById("amiss");
const checked = document.getElementById("checked");
const [summary, lines] = checked.children;
let health = [];
let missing = [];
let lastRendered = "";

onMissing((members) => {
  missing = members;
  show();
});

// The table of hold.js has each failed entry once for all nodes, so the check only points there. An
// invalid list of entries is reported at the start of the check, and has no row in that table.
export function withoutEntries(says) {
  return says.startsWith("the node keeps its earlier entries") ? says : 'See "Images and models that nodes must have".';
}

export function showHealth(lines) {
  health = lines.map((line) => (line.name === "hold" && !line.well ? { ...line, says: withoutEntries(line.says) } : line));
  show();
}

// Shows the upstreams that are down. They are listed apart, because they are no fault of this node.
export function showDown(sources) {
  const notice = document.getElementById("down");
  notice.replaceChildren(...sources.map(outage));
  notice.hidden = sources.length === 0;
}

function problems() {
  const found = health.filter(({ well }) => !well).map(({ name, says }) => ({ title: TITLES[name] ?? name, says }));
  if (missing.length > 0) {
    const names = named(missing.map(displayName));
    const last = Math.max(...missing.map(({ since }) => since));
    const since = last > 0 ? `${missing.length === 1 ? "Since" : "The last one since"} ${clock(new Date(last))}. ` : "";
    found.push({
      title: missing.length === 1 ? `${names} does not answer` : `${count(missing.length, "agent")} do not answer: ${names}`,
      says: `${since}If nobody stopped ${missing.length === 1 ? "it" : "them"}, check that the agent runs there, and run \`darter status\` on that node.`,
    });
  }
  return found;
}

function show() {
  const found = problems();
  const now = JSON.stringify([found, health]);
  if (now === lastRendered) return;
  lastRendered = now;
  document.getElementById("problems").dataset.well = String(found.length === 0);
  amiss.replaceChildren(...found.map(({ title, says }) => make("li", "", make("strong", "", title), make("p", "", ...marked(says)))));
  const lacksRuntime = health.some(({ says }) => says.startsWith("not connected yet"));
  const caveat = lacksRuntime ? ", but no container runtime is connected" : "";
  const heading = lacksRuntime ? "No container runtime is connected. All checks" : "All checks";
  write(summary, found.length === 0 ? `All checks pass on this node${caveat}` : heading);
  lines.replaceChildren(...health.flatMap(({ name, well, says }) => [make("dt", well ? "well" : "amiss", name), make("dd", "", ...marked(says))]));
}
