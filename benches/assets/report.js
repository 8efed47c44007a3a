// Fills the benchmark report with the embedded results. Text is only ever inserted as text, never as markup.

const results = JSON.parse(document.getElementById("results").textContent);
const { machine, settings, server, baselines, rows } = results;
const PERCENTILES = [
  // The name, the field, and the number of samples that the percentile needs.
  ["p50", "p50_us", 1], ["p99", "p99_us", 100], ["p99.9", "p999_us", 1000], ["p99.99", "p9999_us", 10000],
  ["Max", "max_us", 1],
];
const PERCENTILE_NAMES = PERCENTILES.map(([name]) => name);
const figures = [];

function element(selector, ...children) {
  const [tag, className] = selector.split(".");
  const created = Object.assign(document.createElement(tag), className && { className });
  created.append(...children.flat().filter((child) => child != null));
  return created;
}

function table(headings, lines) {
  const row = (tag, cells) => element("tr", cells.map((cell) => element(tag, cell)));
  const body = element("tbody", lines.map((cells) => row("td", cells)));
  return element("div.table", element("table", element("thead", row("th", headings)), body));
}

function definitions(title, pairs) {
  const known = pairs.filter(([, value]) => value != null && value !== "");
  const items = known.flatMap(([name, value]) => [element("dt", name), element("dd", value)]);
  return element("div", element("h3", title), element("dl", items));
}

function figure(title, caption, draw) {
  const target = Object.assign(element("div"), { role: "img", ariaLabel: `${title}. ${caption}` });
  figures.push({ target, draw });
  return element("figure", element("h3", title), target, element("figcaption", caption));
}

function drawFigures(width) {
  for (const each of figures) {
    each.plot?.destroy();
    each.plot = each.draw(each.target, width ?? each.target.clientWidth);
  }
}

function fill(id, children, ifEmpty) {
  document.getElementById(id).append(...(children.length ? children : [element("p.muted", ifEmpty)]));
}

const quantity = (value, unit) => (unit === "us" ? duration(value) : `${number(value)} ${unit}`);
const gib = (bytes) => bytes && `${number(bytes / 2 ** 30)} GiB`;
const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
const extra = (row, name) => row.repetitions.at(-1).extra[name];
const percentileCells = (latency) =>
  PERCENTILES.map(([, field, samples]) => duration(latency?.count >= samples ? latency[field] : null));

function workload(row) {
  if (extra(row, "sessions") == null) return `${row.description}.`;
  const rate = extra(row, "rate") ? `${number(extra(row, "rate"))} appends per second` : "Appends";
  const bytes = plural(extra(row, "record_bytes"), "byte");
  return `${rate} of one record of ${bytes}, in ${plural(extra(row, "sessions"), "session")}.`;
}

function header() {
  const subject = server.summary ?? settings.endpoint;
  const date = machine.date.replace("T", " ").replace("Z", " UTC");
  document.title += `, ${date}`;
  const failures = element(results.failures ? "strong.bad" : "span", plural(results.failures, "failure"));
  const cpus = `${machine.cpus} × ${machine.cpu_model || "CPU"}`;
  const place = server.temporary ? cpus : server.summary && settings.endpoint;
  fill("summary", [[subject, place, date].filter(Boolean).join(" · "), " · ", failures]);
  document.getElementById("headlines").append(...headlines());
  document.querySelector("#warnings ul").append(...results.warnings.map((warning) => element("li", warning)));
  document.getElementById("warnings").hidden = !results.warnings.length;
  const limits = {
    "temporary-server": server.temporary, "given-server": !server.temporary, "one-node": server.nodes?.length === 1,
    "temporary-cluster": server.temporary && server.nodes?.length > 1,
  };
  for (const [id, applies] of Object.entries(limits)) document.getElementById(id).hidden = !applies;
}

function headlines() {
  const valid = (name) => rows.find((row) => row.name === name && !row.failures);
  const card = (label, value, detail) => element("div", label, element("strong", value), element("small", detail));
  const [fixed, sweep, bulk] = [valid("open-loop"), valid("sweep")?.sweep, valid("session-bulk")];
  const parallel = valid("sessions-64");
  const knee = sweep?.points[sweep.knee];
  const rate = fixed && `at ${number(extra(fixed, "rate"))} appends/s`;
  return [
    fixed?.latency && card("Median latency", duration(fixed.latency.p50_us), rate),
    fixed?.latency && card("p99 latency", duration(fixed.latency.p99_us), rate),
    knee && card("Knee", `${number(knee.offered)}/s`, `with a p99 of ${duration(knee.latency.p99_us)}`),
    bulk && card("Bulk writes", quantity(bulk.value.median, bulk.unit), "in full batches"),
    parallel && card("Parallel writes", quantity(parallel.value.median, parallel.unit), "to many streams"),
  ].filter(Boolean);
}

function latencyFigures(row) {
  const { count } = row.latency;
  const tail = count >= 1e4 ? `${number(Math.floor(count / 1e4))} of them above p99.99` : "too few for p99.99";
  const caption = `${workload(row)} ${plural(count, "sample")}, ${tail}.`;
  const seconds = settings.duration_seconds;
  const timeCaption = `Each point covers the appends that were scheduled within ${duration(seconds * 1e6 / 50)}.`;
  const byPercentile = (target, width) => percentileChart(target, width, row, baselines.sync_percentiles);
  const overTime = (target, width) => timelineChart(target, width, row, seconds);
  return [
    figure(`Latency by percentile: ${row.name}`, caption, byPercentile),
    row.repetitions.some((each) => each.timeline) && figure(`Latency over time: ${row.name}`, timeCaption, overTime),
  ].filter(Boolean);
}

function sweepFigures(row) {
  const { points, knee } = row.sweep;
  const notes = [workload(row), `Each rate runs for ${number(extra(row, "step_seconds"))} s per repetition.`];
  if (knee == null) notes.push("No rate was sustained, so there is no knee.");
  if (points.at(-1).sustained) notes.push("The server sustained the highest rate, so the knee may be higher.");
  const note = (point, index) => (index === knee ? element("span.knee", "knee") : point.sustained ? "yes" : "no");
  const lines = points.map((point, index) => [
    number(point.offered), number(point.achieved), note(point, index), ...percentileCells(point.latency),
    number(point.repetitions),
  ]);
  return [
    figure("Latency by offered rate", notes.join(" "), (target, width) => sweepChart(target, width, row.sweep)),
    table(["Offered per second", "Achieved", "Sustained", ...PERCENTILE_NAMES, "Repetitions"], lines),
  ];
}

function resultLine(row) {
  const { value, unit, baseline } = row;
  const extremes = `${quantity(value.min, unit)} – ${quantity(value.max, unit)}`;
  const range = row.repetitions.length > 1 ? extremes : "one repetition";
  const ratio = row.ratio && element("small", `result is ${row.ratio.median.toFixed(2)} ×`);
  return [
    [element("strong", row.name), element("small", row.description)],
    [element("strong", quantity(value.median, unit)), element("small", range)],
    baseline ? [quantity(baseline.median, row.repetitions.find((each) => each.baseline).baseline.unit), ratio] : "–",
    row.open_loop || row.sweep ? "open" : row.latency ? "closed" : "–",
    ...percentileCells(row.latency).slice(0, 3),
    element(row.failures ? "strong.bad" : "span", number(row.failures)),
  ];
}

function resultTables() {
  const headings = ["Scenario", "Result", "Baseline", "Loop", ...PERCENTILE_NAMES.slice(0, 3), "Failed"];
  const described = rows.map((row) => [row.name, row.repetitions.at(-1).baseline?.description]);
  const failures = rows.flatMap((row) =>
    row.repetitions.flatMap((each) => Object.entries(each.failure_kinds))
      .map(([message, count]) => [row.name, `${number(count)} × ${message}`]));
  return [
    table(headings, rows.map(resultLine)),
    rows.some((row) => row.baseline) && definitions("Baselines of the last repetition", described),
    failures.length && definitions("Failures", failures),
  ].filter(Boolean);
}

function baselineTables() {
  const mib = (value) => quantity(value, "MiB/s");
  const latency = (summary) => `p50 ${duration(summary.p50_us)}, p99 ${duration(summary.p99_us)}`;
  const lines = [
    ["Write 4 KiB and fdatasync, one at a time", (survey) => latency(survey.sync)],
    ["Write 1 MiB and fdatasync, four threads", (survey) => mib(survey.write_mib_per_second)],
    ["Sequential read", (survey) => mib(survey.read_mib_per_second)],
    ["Loopback TCP round trip of 1 KiB", (survey) => latency(survey.round_trip)],
    ["Loopback TCP throughput", (survey) => mib(survey.loopback_mib_per_second)],
  ].map(([name, cell]) => [name, ...baselines.surveys.map(cell)]);
  const headings = ["Baseline", "Start", "End"].slice(0, lines[0].length);
  return baselines.surveys.length ? [table(headings, lines)] : [];
}

function nodeLine(node) {
  const drive = ({ path, state, shards_count: shards, capacity_bytes: capacity }) =>
    element("div", path, element("small", `${state}, ${plural(shards, "shard")}, ${gib(capacity)} for the log`));
  return [
    [node.address, node.is_up ? null : element("small.bad", "down")], node.zone || "–", node.version ?? "–",
    number(node.replicas_count), number(node.leaders_count), element("div.drives", node.drives?.map(drive) ?? "–"),
  ];
}

function serverParts() {
  const overview = definitions("At the start of the run", [
    ["Location", server.temporary ? "temporary, on the load generator's machine" : settings.endpoint],
    ["Version", server.version && `${server.version} (${server.commit})`], ["Health", server.health],
    ["Raft groups", server.groups_count], ["Replication factor", server.replication_factor],
  ]);
  const headings = ["Node", "Zone", "Version", "Replicas", "Leaders", "Data directory and drives"];
  const list = (title, isListed) =>
    definitions(title, server.settings.filter(isListed).map((each) => [each.name, each.effective ?? each.value]));
  const nodeSettings = server.settings && [
    element("div.columns",
      list("Settings that were set", (each) => each.source !== "default"),
      list("Settings that the server chose", (each) => each.source === "default" && each.effective != null)),
    element("p.muted", "These are the endpoint's settings. This page's JSON also has those at their defaults."),
  ];
  return [
    overview,
    server.nodes && table(headings, server.nodes.map(nodeLine)),
    nodeSettings,
    server.omissions.map((omission) => element("p.muted", omission)),
    server.banner && [element("h3", "Banner"), element("pre", server.banner.join("\n"))],
  ].flat().filter(Boolean);
}

function setup() {
  const disk = machine.disk ?? {};
  const flag = (value) => ({ 0: "no", 1: "yes" })[value];
  const machineList = definitions("Machine", [
    ["CPUs", `${machine.cpus} × ${machine.cpu_model || "unknown"}`], ["Memory", gib(machine.memory_bytes)],
    ["Kernel", `Linux ${machine.kernel}`], ["Load average", machine.load_average], ["Directory", machine.directory],
    ["File system", machine.file_system], ["Disk", disk.device && `${disk.device}, ${gib(disk.size_bytes)}`],
    ["Write cache", disk.write_cache], ["FUA", flag(disk.fua)], ["I/O scheduler", disk.scheduler],
  ]);
  const settingsList = definitions("Settings", [
    ["Version", `${results.program.version} (${results.program.commit})`], ["TLS", flag(+settings.tls)],
    ["Repetitions", settings.repeat], ["Warm-up", `${settings.warmup_seconds} s`],
    ["Duration", `${settings.duration_seconds} s`], ["Threads", settings.threads],
    ["Unary protocol", settings.unary], ["Session protocol", settings.session], ["In flight", settings.concurrency],
    ["Record bytes", settings.record_bytes], ["Streams", settings.streams], ["Appends per second", settings.rate],
  ]);
  const columns = element("div.columns", machineList, settingsList);
  return [element("h3", "Command line"), element("pre", results.command_line), columns];
}

header();
const openLoops = rows.filter((row) => row.open_loop);
fill("latency", openLoops.flatMap(latencyFigures), "Not measured: use --scenario open-loop.");
fill("sweep", rows.filter((row) => row.sweep).flatMap(sweepFigures), "Not measured: use --scenario sweep.");
fill("rows", resultTables());
fill("baselines", baselineTables(), "Not measured: omit --no-baselines.");
fill("server", serverParts());
fill("setup", setup());
drawFigures();

// A canvas keeps its size and colours, so each change of the medium needs a new drawing.
const printing = matchMedia("print");
const redraw = () => drawFigures(printing.matches ? PRINT_WIDTH : undefined);
for (const query of [printing, matchMedia("(prefers-color-scheme: dark)")]) query.addEventListener("change", redraw);
addEventListener("resize", redraw);
