// Keeps the page current, and runs the commands of its buttons.
"use strict";

const byID = (id) => document.getElementById(id);

// replace swaps the content of a section. It keeps the focus, and what the reader has unfolded.
function replace(section, html) {
  const focused = section.contains(document.activeElement) && document.activeElement.id;
  const unfolded = [...section.querySelectorAll("details[open]")].map((d) => d.id);
  section.innerHTML = html;
  for (const id of unfolded) byID(id)?.setAttribute("open", "");
  if (focused) byID(focused)?.focus({ preventScroll: true });
}

function setSilent(silent) {
  byID("silent").hidden = !silent;
  document.body.classList.toggle("stale", silent);
}

// The server sends something every second. A host that has lost power closes no connection, so
// only a timer notices that.
const silentAfter = 5000;
let updates, watchdog;

function listen() {
  updates?.close();
  updates = new EventSource("/api/updates");
  updates.onmessage = (event) => {
    const [id, html] = JSON.parse(event.data);
    if (id && byID(id)) replace(byID(id), html);
    document.title = `${byID("summary").querySelector("h1").textContent} · understudy`;
    setSilent(false);
    expectNews();
  };
  updates.onerror = async () => {
    const response = await fetch("/api/members").catch(() => null);
    if (response?.status === 401) location.assign("/sign-in");
  };
  expectNews();
}

function expectNews() {
  clearTimeout(watchdog);
  watchdog = setTimeout(() => {
    setSilent(true);
    listen();
  }, silentAfter);
}

// run runs a command on the node, and shows its output as it comes.
async function run(command) {
  const output = byID("output");
  output.hidden = false;
  output.textContent = `$ understudy ${command}\n`;
  try {
    const response = await fetch("/api/command", { method: "POST", body: JSON.stringify({ args: command.split(" ") }) });
    if (!response.ok) throw new Error(await response.text());
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = "", part; !(part = await reader.read()).done; ) {
      const lines = (rest + part.value).split("\n");
      rest = lines.pop();
      for (const { out, err, exit } of lines.map((line) => JSON.parse(line))) {
        output.append(out ?? err ?? (exit === 0 ? "Done." : `Failed with exit code ${exit}.`));
      }
    }
  } catch (error) {
    output.append(`Failed: ${error.message}`);
  }
}

byID("controls")?.addEventListener("click", ({ target }) => {
  const { command, effect } = target.dataset;
  if (!command) return;
  const dialog = byID("confirm");
  byID("question").textContent = `${target.textContent}?`;
  byID("effect").textContent = effect;
  byID("yes").textContent = target.textContent;
  dialog.returnValue = "";
  dialog.onclose = () => dialog.returnValue === "yes" && run(command);
  dialog.showModal();
});

listen();
