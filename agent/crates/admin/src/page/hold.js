// The entries of `hold`: on how many nodes each is ready, and why not on the others. Below them is
// the disk space that their folders take on this node.

import { count, make, write } from "./words.js";

const HOLD = "/api/v1/hold";
const FOLDERS = "/api/v1/folders";
// The polling interval. Each poll makes the agent ask every member.
const POLL_MS = 5000;

const section = document.getElementById("hold");
const space = document.getElementById("folder-space");
let shown = "[]";

function row(entry) {
  const head = make("th", "", entry.name);
  head.scope = "row";
  const ready = make("td", "", `${entry.ready} of ${count(entry.nodes, "node")}`);
  const states = make("td", "says", ...entry.states.map((state) => make("p", "", state)));
  return make("tr", "", head, make("td", "", entry.source), ready, states);
}

// Polls for ever, except while the tab is hidden.
export async function follow() {
  try {
    const text = document.hidden ? shown : await (await fetch(HOLD)).text();
    if (text !== shown) {
      const entries = JSON.parse(text);
      section.querySelector("tbody").replaceChildren(...entries.map(row));
    }
    shown = text;
    if (!document.hidden) write(space, (await (await fetch(FOLDERS)).json()).summary ?? "");
    // The files of a removed entry may still take space.
    section.hidden = text === "[]" && space.textContent === "";
  } catch {
    // page.js reports a lost connection.
  }
  setTimeout(follow, POLL_MS);
}
