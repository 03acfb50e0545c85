// The piece map of one blob: a row for each member, and a cell for each reported piece. Changed
// cells appear one after the other until the next update, so that the map fills smoothly.

import { animate, colours, surface } from "./canvas.js";

// Up to this many members get a labelled row. With more, all rows but this node's are thin.
export const NAMED_ROWS = 8;
// The heights of a labelled row and of a thin one, in pixels.
export const ROW = 20;
const THIN_ROW = 7;

// The time over which the changes of one update are spread. Updates arrive every 500 ms.
const REVEAL_MS = 450;
const GLOW_MS = 500;
// The colour for each letter of a row. A letter says where the member got the piece.
const COLOUR_OF_LETTER = { "-": "missing", r: "registry", m: "members", u: "unknown" };

// Maps outside the viewport are not drawn.
const visibility = new IntersectionObserver(
  (entries) => {
    for (const { target, isIntersecting } of entries) maps.get(target)?.appear(isIntersecting);
  },
  { rootMargin: "300px" },
);
const maps = new WeakMap();

export function rowsHeight(rows) {
  return rows <= NAMED_ROWS ? rows * ROW : ROW + (rows - 1) * THIN_ROW;
}

export class PieceMap {
  #surface;
  #canvas;
  #rows = [];
  #width = 0;
  // The changed cells that are waiting to appear, or still glowing.
  #pending = [];
  #visible = false;
  #isAnimating = false;

  constructor(canvas) {
    this.#canvas = canvas;
    this.#surface = surface(canvas, (_, width) => {
      this.#width = width;
      this.#drawAll();
    });
    maps.set(canvas, this);
    visibility.observe(canvas);
  }

  release() {
    visibility.unobserve(this.#canvas);
    this.#surface.release();
    this.#visible = false;
  }

  appear(visible) {
    this.#visible = visible;
    if (visible) this.#drawAll();
  }

  // Shows an update. Each of `rows` is a string with one letter per cell, as the agent sends it.
  show(rows) {
    const before = this.#rows;
    this.#rows = rows;
    if (!this.#visible) return;
    if (rows.length !== before.length) {
      this.#drawAll();
      return;
    }
    const now = performance.now();
    const changed = [];
    rows.forEach((row, at) => {
      if (row === before[at]) return;
      for (let cell = 0; cell < row.length; cell++) if (row[cell] !== before[at][cell]) changed.push([at, cell]);
    });
    changed.forEach(([row, cell], at) => this.#pending.push({ row, cell, from: now + (at / changed.length) * REVEAL_MS }));
    if (this.#pending.length > 0 && !this.#isAnimating) {
      this.#isAnimating = true;
      animate((now) => this.#step(now));
    }
  }

  #step(now) {
    if (this.#visible) {
      this.#pending = this.#pending.filter(({ row, cell, from }) => {
        if (now < from) return true;
        const glow = Math.max(0, 1 - (now - from) / GLOW_MS);
        this.#draw(row, cell, glow);
        return glow > 0;
      });
    } else {
      this.#pending = [];
    }
    this.#isAnimating = this.#pending.length > 0;
    return this.#isAnimating;
  }

  #drawAll() {
    this.#pending = [];
    if (!this.#visible) return;
    this.#surface.context.clearRect(0, 0, this.#width, this.#canvas.clientHeight);
    this.#rows.forEach((row, at) => {
      for (let cell = 0; cell < row.length; cell++) this.#draw(at, cell, 0);
    });
  }

  #draw(row, cell, glow) {
    const context = this.#surface.context;
    const cells = this.#rows[row].length;
    const cellWidth = this.#width / cells;
    const ratio = devicePixelRatio;
    const gap = cellWidth >= 4 ? 1 : 0;
    const [left, right] = [cell, cell + 1].map((edge) => Math.round(cellWidth * edge * ratio) / ratio);
    const named = this.#rows.length <= NAMED_ROWS || row === 0;
    const top = this.#rows.length <= NAMED_ROWS ? row * ROW : row === 0 ? 0 : ROW + (row - 1) * THIN_ROW;
    const cellHeight = named ? ROW - 4 : THIN_ROW - 1;
    const draw = (colour) => {
      context.fillStyle = colour;
      context.fillRect(left, top + (named ? 2 : 0), right - left - gap, cellHeight);
    };
    draw(colours[COLOUR_OF_LETTER[this.#rows[row][cell]] ?? "unknown"]);
    if (glow > 0) {
      context.globalAlpha = glow * glow;
      draw(colours.flash);
      context.globalAlpha = 1;
    }
  }
}
