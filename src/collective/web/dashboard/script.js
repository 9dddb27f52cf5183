// Keeps the page up to date while it is visible at it: the home sends the sections that changed.
"use strict";

const line = document.getElementById("line");
let source = null;
let lost = "";

function say(text, broken) {
  line.textContent = text;
  document.body.classList.toggle("stale", broken);
}

function connect() {
  if (source) return;
  source = new EventSource("dashboard/events");
  source.addEventListener("sections", (event) => {
    const sections = JSON.parse(event.data);
    for (const [name, html] of Object.entries(sections)) {
      const section = document.getElementById(name);
      if (section) section.innerHTML = html; // escaped by the home, and the page allows no inline script
    }
    lost = "";
    say("live", false);
  });
  source.addEventListener("reload", () => location.reload());
  source.onerror = () => {
    lost = lost || new Date().toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });
    say(`No answer since ${lost}. What you see may be old.`, true);
    if (source.readyState === EventSource.CLOSED) { // refused: the browser does not try again by itself
      source = null;
      setTimeout(connect, 10000);
    }
  };
}

function disconnect() {
  if (source) source.close();
  source = null;
}

// a page is not seen in the background, and the home has nothing to do for it
document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : connect()));
connect();
