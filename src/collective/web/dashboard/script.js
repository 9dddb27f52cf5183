// Keeps the page up to date while it is visible: the home sends the sections that changed.
"use strict";

const SILENT_MS = 20000; // the home sends something every five seconds

const line = document.getElementById("line");
let source = null;
let lost = "";
let watchdog = 0;

function say(text, broken) {
  line.textContent = text;
  document.body.classList.toggle("stale", broken);
}

function sayLost() {
  lost = lost || new Date().toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });
  say(`No answer since ${lost}. What you see may be old.`, true);
}

// a home that lost its power or its line closes no connection
function watch() {
  clearTimeout(watchdog);
  watchdog = setTimeout(() => {
    sayLost();
    disconnect();
    connect();
  }, SILENT_MS);
}

function connect() {
  if (source) return;
  watch();
  source = new EventSource("dashboard/events");
  source.addEventListener("sections", (event) => {
    const sections = JSON.parse(event.data);
    for (const [name, html] of Object.entries(sections)) {
      const section = document.getElementById(name);
      if (section) section.innerHTML = html; // escaped by the home, and the page allows no inline script
    }
    lost = "";
    say("live", false);
    watch();
  });
  source.addEventListener("reload", () => location.reload());
  source.onerror = () => {
    sayLost(); // after a refusal the browser does not try again, but the watchdog does
  };
}

function disconnect() {
  clearTimeout(watchdog);
  if (source) source.close();
  source = null;
}

// a page is not seen in the background, and the home has nothing to do for it
document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : connect()));
connect();
