// Helpers for canvases: drawing at the screen's resolution, the style sheet's colours, and one
// shared animation loop.

// The CSS custom properties that `colours` mirrors.
const COLOUR_NAMES = ["text", "quiet", "line", "card", "members", "registry", "unknown", "missing", "flash", "amiss"];
const darkScheme = matchMedia("(prefers-color-scheme: dark)");
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

export const colours = {};
const redraws = new Set();
const steps = new Set();

function readColours() {
  const style = getComputedStyle(document.documentElement);
  for (const name of COLOUR_NAMES) colours[name] = style.getPropertyValue(`--${name}`).trim();
}

readColours();
darkScheme.addEventListener("change", () => {
  readColours();
  for (const redraw of redraws) redraw();
});

// Calls `draw(context, width, height)`, in CSS pixels, whenever the canvas is resized or the
// colours change. The result has `redraw` to force a call, and `release` to stop watching the
// canvas.
export function surface(canvas, draw) {
  const context = canvas.getContext("2d");
  const redraw = () => {
    const { clientWidth: width, clientHeight: height } = canvas;
    const ratio = devicePixelRatio || 1;
    canvas.width = Math.round(width * ratio);
    canvas.height = Math.round(height * ratio);
    context.setTransform(ratio, 0, 0, ratio, 0, 0);
    if (width > 0 && height > 0) draw(context, width, height);
  };
  const watcher = new ResizeObserver(redraw);
  watcher.observe(canvas);
  redraws.add(redraw);
  return {
    context,
    redraw,
    release() {
      watcher.disconnect();
      redraws.delete(redraw);
    },
  };
}

// Calls `step(now)` for each frame until it returns false. If the user prefers reduced motion, it
// is called once with an infinite time, so that it draws its final state.
export function animate(step) {
  if (reducedMotion.matches) {
    step(Infinity);
    return;
  }
  if (steps.size === 0) requestAnimationFrame(frame);
  steps.add(step);
}

function frame(now) {
  for (const step of steps) if (!step(now)) steps.delete(step);
  if (steps.size > 0) requestAnimationFrame(frame);
}
