// Tells the page what an agent among 500 members with 50 pulls would. Once all of it is drawn: how long frames took for five seconds.
// `feed` is what the page takes for its connection.

const done = arguments[arguments.length - 1];
const [MEMBERS, PULLS, HOLDERS, PIECES, DRAWN_MS, LENGTH_MS] = [500, 50, 17, 128, 1000, 5000];

const tell = (subject, value) => feed.dispatchEvent(new MessageEvent(subject, { data: JSON.stringify(value) }));
const node = (at) => at.toString(16).padStart(8, "0");
const address = (at, port) => `10.77.${at >> 8}.${at & 255}:${port}`;

const members = Array.from({ length: MEMBERS }, (_, at) => ({
  state: at === 0 ? "me" : "alive", node: node(at), gossip: address(at, 8002), peer: address(at, 15001), role: "agent", zone: 0, epoch: 1,
}));
const maps = Array.from({ length: PULLS }, () => Array.from({ length: HOLDERS }, () => Array(PIECES).fill("-")));
const by = {};
let told = 0;

function news() {
  told++;
  for (const { peer } of members.slice(1)) by[peer] = told * 2 ** 20;
  tell("sources", { registry: told * 2 ** 24, members: told * 2 ** 28, given: 0, by });
  const pulls = maps.map((rows, at) => {
    // An eighth of each map comes with each news, from all over it.
    for (const row of rows) for (let piece = told % 8; piece < PIECES; piece += 8) row[piece] = piece % HOLDERS === 0 ? "r" : "m";
    const held = Math.min(8, told) * (PIECES / 8);
    const holders = rows.map((row, at) => ({ node: node(at), held, map: row.join("") }));
    const task = `sha256:${node(at).repeat(8)}`;
    return { task, name: `team/app-${at}`, bytes: 2 ** 27, pieces: PIECES, ms: told * 500, from_source: 1, from_peers: 16, holders, error: null };
  });
  tell("live", pulls);
}

tell("agent", { name: "first", cluster: "crowd", build: { version: "0" }, stopping: false });
tell("members", { all: MEMBERS, shown: members });
tell("health", []);
tell("pulls", []);
news();
const ticks = setInterval(news, 500);

const frames = [];
setTimeout(() => requestAnimationFrame(function frame(now) {
  frames.push(now);
  if (now - frames[0] < LENGTH_MS) {
    requestAnimationFrame(frame);
    return;
  }
  clearInterval(ticks);
  const took = frames.slice(1).map((at, before) => at - frames[before]).sort((a, b) => a - b);
  const share = (part) => took[Math.floor((took.length - 1) * part)];
  done({ cards: document.querySelectorAll(".pull").length, rate: (took.length * 1000) / (now - frames[0]), median: share(0.5), slow: share(0.95) });
}), DRAWN_MS);
