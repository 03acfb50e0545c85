// The pulls. Each layer that is being pulled or has just finished has a card with a piece map, and
// the cards are grouped by image. Each earlier image has one line.

import { NAMED_ROWS, PieceMap, rowsHeight } from "./maps.js";
import { nameOf } from "./members.js";
import { clock, make, origin, percent, seconds, size, write } from "./words.js";

const cards = new Map();
// The element that groups the cards of each image or file, by its name.
const images = new Map();
const byNumber = new Intl.Collator("en", { numeric: true });
const place = document.getElementById("cards");
const idle = document.getElementById("idle");
const list = document.querySelector("#recent ol");
const none = document.getElementById("none");
let now = [];
let ended = [];

export function showLive(pulls) {
  now = pulls;
  show();
}

export function showEnded(pulls) {
  ended = pulls;
  show();
}

function show() {
  const running = new Set(now.map((pull) => pull.task));
  const finished = ended.filter((pull) => !running.has(pull.task));
  const shown = new Map([...now, ...finished].map((pull) => [pull.task, pull]));
  for (const [task, card] of cards) {
    if (!shown.has(task)) {
      card.remove();
      cards.delete(task);
    }
  }
  for (const [task, pull] of shown) {
    let card = cards.get(task);
    if (!card) {
      card = new Card(pull);
      cards.set(task, card);
    }
    card.show(pull, running.has(task));
    const image = imageOf(pull.name);
    if (card.element.parentElement !== image) image.append(card.element);
  }
  for (const [name, image] of images) {
    if (image.querySelector(".pull")) continue;
    image.remove();
    images.delete(name);
  }
  idle.hidden = now.length > 0;
  write(idle, shown.size > 0 ? "Nothing is being pulled now. These are the last layers and files, as they looked when this node had finished them." : "Nothing is being pulled. Pull an image on this node, and its pieces appear here.");
}

function imageOf(name) {
  let image = images.get(name);
  if (!image) {
    // The whole commit of a hub's URL would leave no room for the file's name.
    const title = make("h3", "what", name.replace(/\/resolve\/([0-9a-f]{7})[0-9a-f]{33}\//, "@$1/"));
    title.title = name;
    image = make("div", "image", title);
    images.set(name, image);
    place.prepend(image);
  }
  return image;
}

// Puts this node first and the others in the order of their names, so that all cards match.
function sortHolders([me, ...others]) {
  const named = others.map((holder) => [nameOf(holder.node, false).name, holder]);
  named.sort(([one], [other]) => byNumber.compare(one, other));
  return [me, ...named.map(([, holder]) => holder)];
}

class Card {
  constructor(pull) {
    this.figures = make("p", "figures");
    this.state = make("span", "state");
    this.rows = make("ol", "rows");
    this.canvas = make("canvas");
    this.canvas.setAttribute("aria-hidden", "true");
    const digest = make("span", "digest", pull.task.replace(/^\w+:/, "").slice(0, 12));
    digest.title = pull.task;
    this.place = make("div", "map", this.rows, this.canvas);
    this.element = make("article", "pull", make("div", "title", digest, this.state), this.figures, this.place);
    this.map = new PieceMap(this.canvas);
  }

  remove() {
    this.map.release();
    this.element.remove();
  }

  show(pull, running) {
    const { bytes, pieces } = pull;
    // Peers stop reporting their pieces once this node has finished. The pieces that they lacked
    // then are shown as unknown.
    const last = (holder) => ({ ...holder, map: holder.map.replaceAll("-", "u"), isOld: holder.held < pieces });
    const holders = sortHolders(pull.holders).map((holder, at) => (running || at === 0 ? holder : last(holder)));
    const state = running ? "running" : pull.error ? "failed" : "done";
    this.element.dataset.state = state;
    const share = percent(holders[0].held, pieces);
    write(this.state, { running: share, failed: "unfinished", done: "done" }[state]);
    const error = pull.error ? `. It did not finish: ${pull.error}` : "";
    write(this.figures, `${size(bytes)}, ${running ? "for" : "in"} ${seconds(pull.ms)}, ${origin(pull)}${error}`);
    this.#showRows(holders, pieces);
    this.map.show(holders.map((holder) => holder.map));
  }

  #showRows(holders, pieces) {
    const rows = holders.map((holder, at) => ({ ...nameOf(holder.node, at === 0), share: holder.isOld ? "" : percent(holder.held, pieces) }));
    if (rows.length > NAMED_ROWS) {
      const others = holders.slice(1);
      const held = others.reduce((sum, holder) => sum + holder.held, 0);
      rows.splice(1, Infinity, { name: `${others.length} others`, gone: false, share: others.some(({ isOld }) => isOld) ? "" : percent(held, pieces * others.length) });
    }
    while (this.rows.children.length > rows.length) this.rows.lastChild.remove();
    while (this.rows.children.length < rows.length) this.rows.append(make("li", "", make("span"), make("span")));
    rows.forEach(({ name, gone, share }, at) => {
      const row = this.rows.children[at];
      write(row.firstChild, name);
      if (row.title !== name) row.title = name;
      write(row.lastChild, gone ? "gone" : share);
      row.classList.toggle("gone", gone);
    });
    const height = `${rowsHeight(holders.length)}px`;
    if (this.place.style.height !== height) this.place.style.height = height;
  }
}

// Lists the finished pulls. The agent has summed up the layers of each image, and written its text.
export function showRecent(summaries) {
  none.hidden = summaries.length > 0;
  list.replaceChildren(...summaries.map(line));
}

function line(pull) {
  const came = pull.from_peers + pull.from_source;
  const when = make("time", "", clock(new Date(pull.ended)));
  when.dateTime = pull.ended;
  const bar = make("span", "bar");
  bar.setAttribute("aria-hidden", "true");
  if (came > 0) {
    const members = make("span", "members");
    members.style.width = `${(pull.from_peers * 100) / came}%`;
    bar.append(members);
  }
  const words = make("span", "words", pull.says);
  if (pull.error) words.append(make("span", "error", `; did not finish: ${pull.error}`));
  const what = make("span", "what", pull.name);
  what.title = pull.name;
  return make("li", "", when, what, make("span", "size", `${size(pull.bytes)} in ${seconds(pull.ms)}`), bar, words);
}
