// Draws the content built by observe/views/page.py. Text enters the page only through textContent.
"use strict";

const TIMEOUT_MS = 30000;
const PLOT_CONFIG = {
  responsive: true,
  displaylogo: false,
  modeBarButtons: [["zoom2d", "pan2d", "autoScale2d", "toImage"]],
};
const select = (selector) => document.querySelector(selector);

function element(tag, textContent = "", className = "") {
  return Object.assign(document.createElement(tag), { textContent, className });
}

function theme() {
  const style = getComputedStyle(document.body);
  const color = (name) => style.getPropertyValue(name);
  const axis = { gridcolor: color("--rule"), zeroline: false, automargin: true };
  return {
    font: { family: style.fontFamily, size: 11, color: color("--muted") },
    paper_bgcolor: color("--panel"),
    plot_bgcolor: color("--panel"),
    margin: { l: 45, r: 10, t: 28, b: 38 },
    showlegend: true,
    legend: { orientation: "h", x: 0, y: 1.02, yanchor: "bottom", traceorder: "normal", maxheight: 66 },
    hoverlabel: { namelength: -1 },
    xaxis: axis,
    yaxis: axis,
  };
}

function drawTable(target, { columns, rows }) {
  const table = element("table");
  const cell = (tag, text, column) => {
    const node = element(tag, text, column.numeric ? "numeric" : "");
    if (tag === "td" && column.key === "state") node.dataset.state = text;
    return node;
  };
  table.createTHead().insertRow().append(...columns.map((column) => cell("th", column.title, column)));
  const body = table.createTBody();
  for (const row of rows) body.insertRow().append(...row.map((text, i) => cell("td", text, columns[i])));
  target.className = "table";
  target.hidden = !rows.length;
  target.replaceChildren(table);
}

async function drawChart(target, { data, layout: { height = 260, ...layout } }) {
  target.hidden = !data.length;
  if (target.hidden) return;
  const style = `${height}px`;
  if (target.style.height !== style) Plotly.purge(target);
  target.style.height = style;
  // A constant uirevision keeps the zoom and the hidden curves across updates.
  await Plotly.react(target, data, { ...layout, template: { layout: theme() }, uirevision: 1 }, PLOT_CONFIG);
}

function drawVerdict({ state, text, progress }) {
  Object.assign(select("#verdict"), { hidden: false, textContent: text }).dataset.state = state;
  Object.assign(select("progress"), { hidden: progress === null, value: progress ?? 0 });
}

async function draw(content) {
  document.title = select("h1").textContent = content.title;
  select("#subtitle").textContent = content.subtitle;
  if (content.verdict) drawVerdict(content.verdict);
  // The first `content.alerts` warnings are active alerts. The others go below the first table.
  const alerts = content.warnings.slice(0, content.alerts ?? 0);
  const remarks = content.warnings.slice(alerts.length).map((text) => element("li", text, "warning"));
  const severity = content.verdict?.state === "needs attention" ? "alert" : "warning";
  select("#warnings").replaceChildren(...alerts.map((text) => element("li", text, severity)));
  const main = select("main");
  // The table of tokens appears only once an island has joined, and moves the panels after it.
  if (main.children.length !== content.panels.length) {
    for (const chart of main.querySelectorAll(".js-plotly-plot")) Plotly.purge(chart);
    main.replaceChildren();
  }
  for (const [i, panel] of content.panels.entries()) {
    if (!main.children[i]) {
      main.appendChild(element("section", "", panel.wide ? "wide" : ""));
      main.lastChild.append(element("h2", panel.title), element("div"), element("p"), element("ul"));
    }
    const [, target, caption, notes] = main.children[i].children;
    caption.textContent = panel.caption;
    notes.replaceChildren(...(panel.notes ?? []).map((text) => element("li", text)), ...(i ? [] : remarks));
    await (panel.rows ? drawTable : drawChart)(target, panel);
  }
  document.body.dataset.drawn = new Date().toLocaleTimeString();
}

async function refresh() {
  const response = await fetch("dashboard.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(await response.text());
  await draw(await response.json());
}

function showConnection(error) {
  const time = document.body.dataset.drawn;
  select("#connection").textContent = error ? `No update since ${time}: ${error.message}` : `Updated ${time}`;
  document.body.classList.toggle("offline", Boolean(error));
}

async function start() {
  const content = JSON.parse(select("#content").textContent);
  await draw(content);
  if (!content.refresh_s) return;
  showConnection();
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, 1000 * content.refresh_s));
    if (!document.hidden) await refresh().then(showConnection, showConnection);
  }
}

start();
