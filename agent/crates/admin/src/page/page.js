// The entry point. It receives the agent's server-sent events, passes each to the module that shows
// it, and reports a lost connection.

import * as chart from "./chart.js";
import * as cluster from "./cluster.js";
import * as hold from "./hold.js";
import * as members from "./members.js";
import * as problems from "./problems.js";
import * as pulls from "./pulls.js";
import { clock, write } from "./words.js";

const EVENTS = "/api/v1/events";
// The agent sends an event twice a second. After this long without one, it counts as unresponsive.
const SILENCE_MS = 5000;
const RETRY_MS = 2000;

const connection = document.getElementById("connection");
const stale = document.getElementById("stale");
let lastEventAt = Date.now();
let stopping = false;
let source = null;

const subjects = {
  agent(agent) {
    stopping = agent.stopping;
    document.title = `${agent.cluster} – darter`;
    write(document.getElementById("agent"), `node ${agent.name}, cluster ${agent.cluster}, version ${agent.build.version}`);
  },
  members: members.show,
  health: problems.showHealth,
  down: problems.showDown,
  sources(sources) {
    chart.show(sources);
    members.showReceived(sources.by);
  },
  pulls: chart.remember,
  recent: pulls.showRecent,
  departed: members.showDeparted,
  ended: pulls.showEnded,
  live: pulls.showLive,
};

// Shows one event.
export function show(subject, value) {
  lastEventAt = Date.now();
  subjects[subject](value);
  showConnection(stopping ? "stopping" : "live");
}

function showConnection(state, words = "") {
  const texts = { live: "Live", stopping: "The agent is stopping", lost: "Not connected" };
  const page = document.documentElement.dataset;
  if (page.connection !== state) page.connection = state;
  write(connection, texts[state]);
  write(stale, words);
  if (stale.hidden !== (words === "")) stale.hidden = words === "";
}

function showLost(why) {
  showConnection("lost", `${why} The page shows the state at ${clock(new Date(lastEventAt))}, and reconnects by itself.`);
}

function listen() {
  source?.close();
  source = new EventSource(EVENTS);
  source.addEventListener("open", chart.begin);
  for (const subject of Object.keys(subjects)) {
    source.addEventListener(subject, (event) => show(subject, JSON.parse(event.data)));
  }
  source.addEventListener("error", failed);
}

// Reconnects after a failure. Browsers do that by themselves only after some kinds of failure.
async function failed() {
  source.close();
  if (stopping) showLost("The agent was stopped.");
  else showLost((await fetchRefusal()) ?? "The connection to the agent is lost. The agent has stopped, or the port forwarding has ended.");
  setTimeout(listen, RETRY_MS);
}

// Returns the agent's error message if it refuses the event stream, and otherwise null. EventSource
// does not expose the response.
async function fetchRefusal() {
  try {
    const answer = await fetch(EVENTS);
    if (!answer.ok) return (await answer.text()).trim();
    await answer.body.cancel();
    return null;
  } catch {
    return null;
  }
}

setInterval(() => {
  if (Date.now() - lastEventAt > SILENCE_MS && source.readyState === EventSource.OPEN) showLost("The agent does not answer.");
}, 1000);

listen();
cluster.follow();
hold.follow();
