// The bar chart of the bytes from upstreams and from peers, over the last five minutes.

import { colours, surface } from "./canvas.js";
import { percent, size, write } from "./words.js";

const BAR_MS = 2000;
const BARS = 150;

const [savedShare, savedDetails] = document.querySelectorAll("#spared > *");
const text = document.getElementById("chart-text");
const chart = surface(document.getElementById("chart"), draw);

// The bytes of each bar, by its index: the time since 1970, divided by BAR_MS.
const bars = new Map();
// The totals of the previous update.
let last = null;
let hasHistory = false;

function add(at, registry, members) {
  const bar = bars.get(at) ?? { registry: 0, members: 0 };
  bars.set(at, { registry: bar.registry + registry, members: bar.members + members });
}

// Clears the chart. The agent sends its whole state again on each connection.
export function begin() {
  bars.clear();
  last = null;
  hasHistory = false;
}

// Fills the chart for the time before the connection, once. The bytes of each finished pull are
// spread evenly over its duration.
export function remember(pulls) {
  if (hasHistory) return;
  hasHistory = true;
  for (const pull of pulls) {
    const end = Date.parse(pull.ended) / BAR_MS;
    const count = Math.max(1, Math.ceil(pull.ms / BAR_MS));
    for (let bar = 0; bar < count; bar++) add(Math.floor(end) - bar, pull.from_source / count, pull.from_peers / count);
  }
  chart.redraw();
}

// Adds the growth of the totals to the current bar, and updates the summary.
export function show(sources) {
  const now = Math.floor(Date.now() / BAR_MS);
  const grown = (key) => (last ? sources[key] - last[key] : 0);
  add(now, grown("registry"), grown("members"));
  last = sources;
  for (const at of bars.keys()) if (at <= now - BARS) bars.delete(at);
  const { passed = 0, spare = 0, cross_zone: crossZone = 0 } = sources;
  // No registry would have sent the copies that a seed downloads for other nodes.
  const saved = Math.max(0, sources.members - spare);
  const all = sources.registry + saved + passed;
  const past = passed >= 1024 ? `, and ${size(passed)} bypassed darter` : "";
  const zones = crossZone > 0 ? ` ${size(crossZone)} came from peers in other zones.` : "";
  write(savedShare, all > 0 ? percent(saved, all) : "–");
  write(savedDetails, all > 0 ? `saved on this node: ${size(saved)} came from peers, ${size(sources.registry)} from upstreams${past}.${zones}` : "Nothing has been downloaded through darter on this node yet.");
}

// The chart must scroll even while no update arrives.
setInterval(() => chart.redraw(), 1000);

function draw(context, width, height) {
  const now = Math.floor(Date.now() / BAR_MS);
  const step = width / BARS;
  const shown = [...bars].filter(([at]) => at > now - BARS);
  const [registry, members] = ["registry", "members"].map((key) => shown.reduce((sum, [, bar]) => sum + bar[key], 0));
  write(text, registry + members > 0 ? `In the last 5 minutes ${size(members)} came from peers and ${size(registry)} from upstreams.` : "Nothing was downloaded in the last 5 minutes.");
  const most = Math.max(2 ** 20, ...shown.map(([, bar]) => bar.registry + bar.members));
  const base = height - 16;
  const scale = (base - 18) / most;
  context.clearRect(0, 0, width, height);
  context.fillStyle = colours.line;
  for (const part of [0, 0.5, 1]) context.fillRect(0, Math.round(base - part * (base - 18)), width, 1);
  for (const [at, bar] of shown) {
    const x = Math.round((at - now + BARS - 1) * step * 2) / 2;
    const lower = bar.registry * scale;
    const upper = bar.members * scale;
    const barWidth = Math.max(1, step - 1);
    context.fillStyle = colours.registry;
    context.fillRect(x, base - lower, barWidth, lower);
    context.fillStyle = colours.members;
    context.fillRect(x, base - lower - upper, barWidth, upper);
  }
  context.fillStyle = colours.quiet;
  context.font = "11px system-ui, sans-serif";
  context.textAlign = "left";
  context.fillText(`${size((most * 1000) / BAR_MS)}/s`, 0, 12);
  context.fillText("5 min ago", 0, height - 2);
  context.textAlign = "right";
  context.fillText("now", width, height - 2);
}
