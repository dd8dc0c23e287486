// Draws the content built by observe/views/page.py. Text enters the page only through textContent.
"use strict";

const TIMEOUT_MS = 30000;
const MANY_ROWS = 16; // more scroll within their panel, also on a phone
const TOUCH = matchMedia("(pointer: coarse)");
const DARK = matchMedia("(prefers-color-scheme: dark)");
const AGE_UNITS = [["days", 86400], ["h", 3600], ["min", 60], ["s", 1]];
const select = (selector) => document.querySelector(selector);
const button = (name, icon, click) => ({ name, icon: Plotly.Icons[icon], click });
const PLOT_CONFIG = {
  responsive: true,
  displaylogo: false,
  displayModeBar: TOUCH.matches || "hover",
  doubleClick: "autosize",
  showTips: false,
  modeBarButtons: [[
    "zoom2d",
    "pan2d",
    button("Zoom out", "autoscale", zoomOut),
    button("Download as PNG", "camera", download),
  ]],
};
let shown; // the content on the page
let updatedAt;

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
    margin: { l: 45, r: 10, t: 6, b: 38 },
    showlegend: false,
    dragmode: TOUCH.matches ? false : "zoom", // a swipe must scroll the page
    modebar: { bgcolor: color("--panel"), color: color("--muted"), activecolor: color("--text") },
    hoverlabel: { align: "left", bgcolor: color("--panel"), font: { color: color("--text") } },
    xaxis: axis,
    yaxis: axis,
  };
}

function stateLabel(state) {
  const label = element("span", state);
  label.dataset.state = state;
  return label;
}

// A table that is too wide for its panel shows each row as a card.
function fitTable(target) {
  target.classList.remove("cards");
  target.classList.toggle("cards", target.scrollWidth > target.clientWidth);
}

function drawTable(target, { columns, rows }) {
  const table = element("table");
  const cell = (tag, text, column) => {
    const node = element(tag, text, column.numeric ? "numeric" : "");
    if (tag === "th") return node;
    node.dataset.title = column.title;
    node.classList.toggle("unknown", text === "-");
    if (column.key === "state") node.replaceChildren(stateLabel(text));
    return node;
  };
  table.createTHead().insertRow().append(...columns.map((column) => cell("th", column.title, column)));
  const body = table.createTBody();
  for (const row of rows) body.insertRow().append(...row.map((text, i) => cell("td", text, columns[i])));
  const { scrollTop } = target;
  target.className = rows.length > MANY_ROWS ? "table long" : "table";
  target.hidden = !rows.length;
  target.replaceChildren(table);
  fitTable(target);
  target.scrollTop = scrollTop;
}

function zoomOut(chart) {
  const { autorange = true } = chart.source.layout.yaxis;
  const dragmode = theme().dragmode;
  return Plotly.relayout(chart, { "xaxis.autorange": true, "yaxis.autorange": autorange, dragmode });
}

function download(chart) {
  const layout = { ...chart.layout, showlegend: true };
  return Plotly.downloadImage({ data: chart.data, layout }, { width: 1200, height: 500, filename: chart.source.title });
}

// Returns the zoomed axes for the next layout, whose time axis may have another unit.
function keptZoom(chart, layout) {
  const kept = { dragmode: chart.layout?.dragmode };
  const factors = { xaxis: (chart.layout?.meta?.unit ?? 1) / (layout.meta?.unit ?? 1), yaxis: 1 };
  for (const [name, factor] of Object.entries(factors)) {
    const axis = chart.layout?.[name];
    if (axis?.autorange !== false) continue;
    kept[name] = { ...layout[name], autorange: false, range: axis.range.map((value) => value * factor) };
  }
  return kept;
}

function isVisible(chart, trace) {
  return chart.chosen.get(trace.name) ?? trace.visible ?? true;
}

// Plotly's own legend neither wraps a long name nor grows with the number of islands.
function drawLegend(chart) {
  const { data } = chart.source;
  const entries = data.filter((trace) => trace.showlegend !== false).map((trace) => {
    const name = trace.name.replaceAll("&lt;", "<").replaceAll("&gt;", ">").replaceAll("&amp;", "&");
    const entry = element("button", name, trace.type === "bar" ? "bar" : trace.fill ? "frame" : trace.mode);
    entry.style.setProperty("--dot", trace.line?.color ?? trace.marker.color);
    entry.setAttribute("aria-pressed", isVisible(chart, trace));
    entry.onclick = () => {
      chart.chosen.set(trace.name, !isVisible(chart, trace));
      drawChart(chart, chart.source);
    };
    return entry;
  });
  const legend = chart.nextElementSibling;
  const { scrollTop } = legend;
  const focused = legend.contains(document.activeElement) && document.activeElement.textContent;
  legend.replaceChildren(...entries);
  entries.find((entry) => entry.textContent === focused)?.focus({ preventScroll: true });
  legend.scrollTop = scrollTop;
}

async function drawChart(chart, source) {
  const { height = 240, ...layout } = structuredClone(source.layout);
  chart.source = source;
  chart.chosen ??= new Map(); // whether the user has shown or hidden a curve, by name
  chart.hidden = !source.data.length;
  drawLegend(chart);
  if (chart.hidden) return;
  Object.assign(layout, keptZoom(chart, layout), { template: { layout: theme() } });
  if (chart.style.height !== `${height}px`) Plotly.purge(chart);
  chart.style.height = `${height}px`;
  const data = source.data.map((trace) => ({ ...trace, visible: isVisible(chart, trace) }));
  await Plotly.react(chart, data, layout, PLOT_CONFIG);
}

// Panels appear during a run, such as the table of tokens. The others keep their sections, and so their zoom.
function placeSections(panels) {
  const main = select("main");
  for (const [i, { title, wide }] of panels.entries()) {
    let section = [...main.children].slice(i).find((each) => each.firstChild.textContent === title);
    if (!section) {
      section = element("section", "", wide ? "wide" : "");
      section.append(element("h2", title), element("div"), element("div", "", "legend"), element("p"), element("ul"));
    }
    if (section !== main.children[i]) main.insertBefore(section, main.children[i] ?? null);
  }
  for (const section of [...main.children].slice(panels.length)) {
    Plotly.purge(section.children[1]);
    section.remove();
  }
  return main.children;
}

function drawVerdict({ state, reason, text, progress }) {
  select("#verdict").classList.toggle("weakened", state === "training" && Boolean(reason));
  Object.assign(select("#verdict"), { hidden: false, textContent: text }).dataset.state = state;
  Object.assign(select("progress"), { hidden: progress === null, value: progress ?? 0 });
}

async function draw(content) {
  document.title = select("h1").textContent = content.title;
  select("#subtitle").textContent = content.subtitle;
  select("#notes").replaceChildren(...(content.notes ?? []).map((text) => element("li", text)));
  if (content.verdict) drawVerdict(content.verdict);
  // The first `content.alerts` warnings are active alerts. The others go below the first table.
  const alerts = content.warnings.slice(0, content.alerts ?? 0);
  const remarks = content.warnings.slice(alerts.length).map((text) => element("li", text, "warning"));
  select("#warnings").replaceChildren(...alerts.map((text) => element("li", text, "alert")));
  const sections = placeSections(content.panels);
  for (const [i, panel] of content.panels.entries()) {
    const [, target, , caption, notes] = sections[i].children;
    caption.textContent = panel.caption;
    notes.replaceChildren(...(panel.notes ?? []).map((text) => element("li", text)), ...(i ? [] : remarks));
    await (panel.rows ? drawTable : drawChart)(target, panel);
  }
  shown = content;
  document.body.dataset.drawn = Date.now();
}

async function refresh() {
  // A browser refuses a relative address if the page's own has a login in it.
  const address = new URL("dashboard.json", location.origin + location.pathname);
  const response = await fetch(address, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Error(await response.text());
  await draw(await response.json());
}

function duration(seconds) {
  const [symbol, length] = AGE_UNITS.find(([, length]) => seconds >= 2 * length) ?? AGE_UNITS.at(-1);
  return `${Math.round(seconds / length)} ${symbol}`;
}

function showConnection(error) {
  if (!error) updatedAt = Date.now();
  const time = new Date(updatedAt).toLocaleString([], { dateStyle: "medium", timeStyle: "medium" });
  const age = duration((Date.now() - updatedAt) / 1000);
  select("#connection").textContent = error ? `No update for ${age}, since ${time}: ${error.message}` : `Updated ${time}`;
  document.body.classList.toggle("offline", Boolean(error));
}

async function start() {
  const content = JSON.parse(select("#content").textContent);
  await draw(content);
  addEventListener("resize", () => document.querySelectorAll(".table").forEach(fitTable));
  DARK.addEventListener("change", () => draw(shown));
  if (!content.refresh_s) return;
  showConnection();
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, 1000 * content.refresh_s));
    if (!document.hidden) await refresh().then(showConnection, showConnection);
  }
}

start();
