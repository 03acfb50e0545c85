// Listens to the agent and gives each subject to the part of the page that shows it. Says when there is nothing to listen to.

import * as chart from "./chart.js";
import * as cluster from "./cluster.js";
import * as hold from "./hold.js";
import * as members from "./members.js";
import * as problems from "./problems.js";
import * as pulls from "./pulls.js";
import { clock, write } from "./words.js";

const EVENTS = "/api/v1/events";
// The agent tells something twice a second.
const SILENCE_MS = 5000;
const RETRY_MS = 2000;

const connection = document.getElementById("connection");
const stale = document.getElementById("stale");
let heard = Date.now();
let stopping = false;
let source = null;

const subjects = {
  agent(agent) {
    stopping = agent.stopping;
    document.title = `${agent.cluster} – darter`;
    write(document.getElementById("agent"), `cluster ${agent.cluster}, version ${agent.build.version}`);
  },
  members: members.show,
  health: problems.showHealth,
  down: problems.showDown,
  sources(sources) {
    chart.show(sources);
    members.showGiven(sources.by);
  },
  pulls(recent) {
    chart.remember(recent);
    pulls.showRecent(recent);
  },
  departed: members.showDeparted,
  ended: pulls.showEnded,
  live: pulls.showLive,
};

// Shows what the agent tells of a subject.
export function show(subject, value) {
  heard = Date.now();
  subjects[subject](value);
  say(stopping ? "stopping" : "live");
}

function say(state, words = "") {
  const texts = { live: "Live", stopping: "The agent is stopping", lost: "Not connected" };
  const page = document.documentElement.dataset;
  if (page.connection !== state) page.connection = state;
  write(connection, texts[state]);
  write(stale, words);
  if (stale.hidden !== (words === "")) stale.hidden = words === "";
}

function lost(why) {
  say("lost", `${why} What is below is as of ${clock(new Date(heard))}. This page goes on by itself.`);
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

// Browsers try again by themselves after some failures and not after others, so this does.
async function failed() {
  source.close();
  if (stopping) lost("The agent was stopped.");
  else lost((await refusal()) ?? "The connection to the agent is lost: it was stopped, or the way to it is cut.");
  setTimeout(listen, RETRY_MS);
}

// What the agent says where it refuses; nothing where it does not answer.
async function refusal() {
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
  if (Date.now() - heard > SILENCE_MS && source.readyState === EventSource.OPEN) lost("The agent does not answer.");
}, 1000);

listen();
cluster.follow();
hold.follow();
