// The table of all nodes: the traffic that each has saved, and its problems.

import { withoutEntries } from "./problems.js";
import { count, host, make, marked, outage, percent, size, write } from "./words.js";

const CLUSTER = "/api/v1/cluster";
// The polling interval. It is long, because each poll makes the agent ask every member.
const POLL_MS = 10_000;
const STATES = { well: "well", failing: "failing", silent: "does not answer" };

const summary = document.getElementById("gain");
const rows = document.querySelector("#cluster tbody");
let shown = "";

function total(node) {
  return node.from_members + node.from_registries + node.past_swarm;
}

function row(node) {
  const head = make("th", "", node.name || host(node.gossip));
  head.scope = "row";
  const figures = [percent(node.from_members, total(node)), size(node.from_members), size(node.from_registries), size(node.past_swarm)];
  const problem = ({ name, says }) => make("p", "", make("strong", "", name), " ", ...marked(name === "hold" ? withoutEntries(says) : says));
  const problems = node.problems.map(problem);
  const cells = [STATES[node.state], ...figures.map((text) => (node.version ? text : "–"))].map((text) => make("td", "", text));
  const element = make("tr", "", head, ...cells, make("td", "says", ...problems, ...node.sources_down.map(outage)));
  element.dataset.state = node.state;
  return element;
}

function show(nodes) {
  const sum = (of) => nodes.reduce((bytes, node) => bytes + of(node), 0);
  const well = nodes.filter(({ state }) => state === "well").length;
  const saved = percent(sum((node) => node.from_members), sum(total));
  // A node without a connected runtime fails no check, so it would otherwise look like any other.
  const unused = nodes.filter((node) => node.state === "well" && total(node) === 0).length;
  const note = unused > 0 ? ` Nothing has been downloaded through darter yet on ${count(unused, "node")}.` : "";
  const verb = nodes.length === 1 ? "is" : "are";
  write(summary, `${well} of ${count(nodes.length, "node")} ${verb} well. The cluster has saved ${saved} of its downloads.${note}`);
  rows.replaceChildren(...nodes.map(row));
}

// Polls for ever, except while the tab is hidden.
export async function follow() {
  try {
    const text = document.hidden ? shown : await (await fetch(CLUSTER)).text();
    if (text !== shown) show(JSON.parse(text));
    shown = text;
  } catch {
    // page.js reports a lost connection.
  }
  setTimeout(follow, POLL_MS);
}
