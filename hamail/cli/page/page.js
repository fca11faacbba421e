"use strict";
// Keeps the page current, and says so when it is not. All content is HTML from the server.
// The server answers every 5 s, and hears from hamaild at least every 20 s.
const ANSWER_MS = 9000, OLD_MS = 30000, RETRY_MS = 2000, FILE_POLL_MS = 15000, FILE_OLD_MS = 180000;
const COLOURS = {good: "1a7f4b", plain: "4a7fc4", warn: "d99a00", bad: "d12f2f", old: "8a929c"};
const main = document.querySelector("main"), banner = document.getElementById("link");
const live = "tick" in main.dataset;
let title = document.title, madeAt = timeOf(main), heardAt = Date.now();
let failure = "", failures = 0, wokeAt = 0, wake = () => {};

// The live page uses only this browser's clock. A saved file can only compare it with the node's.
function timeOf(frame) {
  return live ? Date.now() - Number(frame.dataset.age) : Number(frame.dataset.at);
}

function duration(ms) {
  const [size, unit] = [[864e5, "d"], [36e5, "h"], [6e4, "min"]].find(([size]) => ms >= size) || [1000, "s"];
  return `${Math.floor(Math.max(0, ms) / size)} ${unit}`;
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Changes `old` to look like `fresh`. Elements stay in place, and with them focus, selection and opened details.
function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) return setText(old, fresh.textContent);
  copyAttributes(old, fresh);
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const match = child.id ? [...old.children].find(each => each.id === child.id) : next;
    if (match && match.nodeName === child.nodeName && match.id === child.id) {
      if (match === next) next = next.nextSibling;
      else old.insertBefore(match, next);
      morph(match, child);
    } else old.insertBefore(child, next);
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

function copyAttributes(old, fresh) {
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const {name, value} of fresh.attributes) {
    if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
}

// Whatever grows or shrinks above it, what the reader is looking at stays where it is.
function keepingPlace(change) {
  const visible = scrollY ? [...main.querySelectorAll("[id]")].map(each => [each, each.getBoundingClientRect()])
    .filter(([each, box]) => box.height && box.bottom > 0 && box.top < innerHeight) : [];
  const marks = [...visible.filter(([each]) => each.open), ...visible.filter(([, box]) => box.top >= 0), ...visible];
  change();
  const mark = marks.find(([each]) => each.isConnected && each.getBoundingClientRect().height);
  const moved = mark ? mark[0].getBoundingClientRect().top - mark[1].top : 0;
  if (moved) scrollBy(0, moved);
}

function showState() {
  const ageMs = Date.now() - madeAt, silentMs = Date.now() - heardAt;
  const age = duration(live && ageMs - silentMs < OLD_MS ? silentMs : ageMs);
  const paused = live && (document.hidden || (!failures && wokeAt > heardAt && Date.now() - wokeAt < RETRY_MS));
  const late = live ? failures > 1 || silentMs > ANSWER_MS || ageMs > OLD_MS : ageMs > FILE_OLD_MS;
  let warning = "";
  if (late && live && !paused) {
    warning = `Not live: ${failure || "no answer from the page's server"}. Last update ${age} ago. Still trying.`;
  } else if (late && !live) {
    warning = `This saved page is ${age} old. The cluster may have changed since.`;
  }
  const old = late || "failed" in main.dataset;
  if (live && !old) {
    for (const each of main.querySelectorAll("[data-ms]")) setText(each, duration(Number(each.dataset.ms) + ageMs));
  }
  setText(banner, warning);
  banner.hidden = !warning;
  document.body.className = old ? "old" : live ? "live" : "saved";
  const name = document.hidden && live ? "Paused" : late ? "Out of date" : "";
  const shown = name ? `${name}: ${title}` : title;
  if (document.title !== shown) document.title = shown;
  const dot = `<circle cx='8' cy='8' r='7' fill='%23${COLOURS[name ? "old" : main.dataset.tone]}'/>`;
  const icon = document.querySelector("link[rel=icon]");
  const picture = `data:image/svg+xml,<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'>${dot}</svg>`;
  if (icon.getAttribute("href") !== picture) icon.href = picture;
}

async function refresh() {
  const have = [...main.children].map(each => each.dataset.version).join(".");
  const query = live ? `?after=${failures ? "" : main.dataset.tick}&have=${have}` : location.search;
  const request = new AbortController(), timer = setTimeout(() => request.abort(), ANSWER_MS);
  let answer, text;
  try {
    answer = await fetch(location.origin + location.pathname + query, {cache: "no-cache", signal: request.signal});
    text = await answer.text();
  } catch {
    return "the page's server cannot be reached";
  } finally {
    clearTimeout(timer);
  }
  const page = new DOMParser().parseFromString(text, "text/html"), frame = page.querySelector("main[data-build]");
  if (answer.status === 401 || (answer.ok && !frame)) return "reload the page to log in again";
  if (answer.status === 429) return "too many wrong passwords were tried";
  if (!answer.ok) return `the page's server answers with error ${answer.status}`;
  if (frame.dataset.build !== main.dataset.build) location.reload();
  keepingPlace(() => {
    copyAttributes(main, frame);
    for (const part of [...frame.children]) {
      const shown = document.getElementById(part.id);
      if (shown) morph(shown, part);
    }
  });
  title = page.title;
  madeAt = timeOf(frame);
  heardAt = Date.now();
  return "";
}

async function follow() {
  for (let pauseMs = live ? 0 : FILE_POLL_MS; ; ) {
    await new Promise(done => setTimeout(done, pauseMs));
    // A hidden tab asks for nothing, so that the server can end.
    while (live && document.hidden) await new Promise(done => { wake = done; });
    failure = await refresh();
    failures = failure ? failures + 1 : 0;
    showState();
    pauseMs = !live ? FILE_POLL_MS : Math.min(failures, 5) * RETRY_MS / 2;
  }
}

document.addEventListener("visibilitychange", () => {
  wokeAt = Date.now();
  wake();
  showState();
});
setInterval(showState, 1000);
showState();
if (location.protocol.startsWith("http")) follow();
