// The members, as a mosaic and as a table. A member's tile glows while it sends data to this node.
// A member that has left stays visible for a while.

import { animate, colours, surface } from "./canvas.js";
import { clock, count, host, make, size, write } from "./words.js";

const GLOW_MS = 900;
// The interval between redraws of a glow. Hundreds of tiles may fade at once, and more steps would
// not show.
const STEP_MS = 50;
// A member that has left is removed after this time.
const GONE_MS = 15 * 60_000;
// The target height of the whole mosaic, and the limits for the side of a tile, in pixels.
const HEIGHT = 150;
const SIDE_MIN = 9;
const SIDE_MAX = 44;
// Smaller tiles get no round corners, which would be invisible and take most of the drawing time.
const ROUND_MIN = 16;

const STATES = { me: "this agent", alive: "alive", silent: "does not answer", gone: "has left" };

// The members by gossip address, and the gossip addresses by node ID.
const members = new Map();
const names = new Map();
const listeners = [];
const counts = document.getElementById("counts");
const canvas = document.getElementById("mosaic");
const tableDetails = document.getElementById("roll");
const rows = tableDetails.querySelector("tbody");
const mosaic = surface(canvas, drawAll);
let order = [];
let all = 0;
let receivedByPeer = {};
let isAnimating = false;
let lastStepAt = 0;
let grid = { side: SIDE_MAX, columns: 1 };

// Returns a member's name, or its address if it has sent no name.
export function displayName(member) {
  return member.name ?? host(member.gossip);
}

// Returns the label of a node ID on a pull's card, and whether that member is gone.
export function nameOf(node, me) {
  if (me) return { name: "this node", gone: false };
  const address = names.get(node);
  const member = members.get(address);
  if (!member) return { name: address ? host(address) : node, gone: address !== undefined };
  return { name: displayName(member), gone: member.state === "gone" || member.state === "silent" };
}

// Records the addresses of former node IDs. A restarted member has a new ID at the same address,
// and finished pulls still name the old one.
export function showDeparted(addresses) {
  for (const [node, address] of Object.entries(addresses)) names.set(node, address);
}

// Calls `listener` with the missing members whenever the list of members is updated.
export function onMissing(listener) {
  listeners.push(listener);
}

export function show({ all: total, shown }) {
  all = total;
  const now = Date.now();
  const listed = new Set();
  for (const member of shown) {
    listed.add(member.gossip);
    const before = members.get(member.gossip);
    // The time of a change of state is only known if it happened while the page was open.
    const since = before && before.state !== member.state ? now : (before?.since ?? null);
    // A silent member is reported with only its address, so its earlier details are kept.
    members.set(member.gossip, { glow: 0, gave: 0, ...before, ...member, since });
    if (member.node) names.set(member.node, member.gossip);
  }
  for (const [address, member] of members) {
    // A long list is truncated, so a member that is not in it may still be there.
    if (listed.has(address) || total > shown.length) continue;
    if (member.state === "silent" || (member.state === "gone" && now - member.since > GONE_MS)) members.delete(address);
    else if (member.state !== "gone") Object.assign(member, { state: "gone", since: now });
  }
  order = [...members.values()];
  const missing = order.filter(({ state }) => state === "silent" || state === "gone");
  const here = all - shown.filter(({ state }) => state === "silent").length;
  write(counts, here > 0 ? `${count(here, "agent")} alive${missing.length > 0 ? `, ${missing.length} missing` : ""}` : "This agent has no secret, and so no peers.");
  for (const listener of listeners) listener(missing);
  const { side, columns } = layOut();
  canvas.style.height = `${Math.ceil(order.length / columns) * side}px`;
  drawAll();
  updateTable();
}

// Shows the bytes received from each member. The keys of `by` are peer addresses.
export function showReceived(by) {
  const now = performance.now();
  for (const member of order) {
    const gave = by[member.peer] ?? 0;
    if (gave > member.gave && member.state === "alive") member.glow = now + GLOW_MS;
    member.gave = gave;
  }
  receivedByPeer = by;
  if (!isAnimating && order.some(({ glow }) => glow > now)) {
    isAnimating = true;
    animate(step);
  }
  updateTable();
}

function step(now) {
  if (now - lastStepAt < STEP_MS) return true;
  lastStepAt = now;
  isAnimating = false;
  order.forEach((member, at) => {
    if (member.glow === 0) return;
    draw(member, at, Math.max(0, (member.glow - now) / GLOW_MS));
    if (member.glow <= now) member.glow = 0;
    else isAnimating = true;
  });
  return isAnimating;
}

function layOut() {
  const width = canvas.clientWidth;
  const side = Math.min(SIDE_MAX, Math.max(SIDE_MIN, Math.floor(Math.sqrt((width * HEIGHT) / order.length))));
  grid = { side, columns: Math.max(1, Math.floor(width / side)) };
  return grid;
}

function drawAll() {
  layOut();
  mosaic.context.clearRect(0, 0, canvas.clientWidth, canvas.clientHeight);
  order.forEach((member, at) => draw(member, at, 0));
}

function draw(member, at, glow) {
  const context = mosaic.context;
  const { side, columns } = grid;
  const [left, top] = [(at % columns) * side, Math.floor(at / columns) * side];
  // The gap is on all sides, because anti-aliasing reaches one pixel further.
  const gap = Math.max(1, Math.round(side / 16));
  const [x, y, inner] = [left + gap, top + gap, side - 2 * gap];
  context.clearRect(left, top, side, side);
  if (member.state === "me" || member.state === "alive") {
    const fill = (colour, alpha) => {
      context.globalAlpha = alpha;
      context.fillStyle = colour;
      if (side < ROUND_MIN) {
        context.fillRect(x, y, inner, inner);
      } else {
        context.beginPath();
        context.roundRect(x, y, inner, inner, side / 6);
        context.fill();
      }
      context.globalAlpha = 1;
    };
    if (member.state === "me") fill(colours.text, 1);
    else fill(colours.members, member.gave > 0 ? 0.85 : 0.4);
    if (glow > 0) fill(colours.flash, glow * 0.8);
    return;
  }
  // A missing member is a crossed-out frame, which needs no colour vision.
  context.strokeStyle = colours.amiss;
  context.lineWidth = side > 12 ? 2 : 1;
  context.beginPath();
  context.roundRect(x + 1, y + 1, inner - 2, inner - 2, side / 6);
  context.moveTo(x + inner * 0.25, y + inner * 0.75);
  context.lineTo(x + inner * 0.75, y + inner * 0.25);
  context.stroke();
}

function describeState(member) {
  return STATES[member.state] + (member.since ? ` since ${clock(new Date(member.since))}` : "");
}

canvas.addEventListener("pointermove", ({ offsetX, offsetY }) => {
  const { side, columns } = grid;
  const member = offsetX < columns * side ? order[Math.floor(offsetY / side) * columns + Math.floor(offsetX / side)] : undefined;
  canvas.title = member ? `${displayName(member)}: ${describeState(member)}${member.gave > 0 ? `, has sent ${size(member.gave)}` : ""}` : "";
});

tableDetails.addEventListener("toggle", updateTable);

// Updates the table, but only while it is open.
function updateTable() {
  if (!tableDetails.open) return;
  while (rows.children.length > order.length) rows.lastChild.remove();
  while (rows.children.length < order.length) {
    const head = make("th");
    head.scope = "row";
    rows.append(make("tr", "", head, make("td"), make("td"), make("td"), make("td"), make("td")));
  }
  order.forEach((member, at) => {
    const row = rows.children[at];
    const gave = receivedByPeer[member.peer] ? size(receivedByPeer[member.peer]) : "–";
    const texts = [member.name ?? "–", member.gossip, describeState(member), member.role ?? "–", String(member.zone_name ?? (member.zone || "–")), gave];
    texts.forEach((text, cell) => write(row.children[cell], text));
    row.dataset.state = member.state;
  });
}
