// Draws the last hour by uPlot, in the place of what the server drew: finer, and with the value under the pointer.
(() => {
  const secondsMin = 300;
  const period = 10000;
  const plots = new Map();
  let rows = [];

  function words(key, value) {
    if (key.endsWith("_seconds")) return `${+(value * 1000).toPrecision(2)} ms`;
    if (!key.includes("bytes")) return `${Math.round(value)}`;
    const unit = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
    return `${+(value / 1024 ** unit).toPrecision(3)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}/s`;
  }

  function make(box) {
    const label = document.createElement("output");
    const colour = () => getComputedStyle(box).color;
    const tell = ({ cursor: { idx }, data: [times, values] }) => {
      label.textContent = values?.[idx] == null ? "" : `${new Date(times[idx] * 1000).toLocaleTimeString()}: ${words(box.id, values[idx])}`;
    };
    box.replaceChildren();
    const plot = new uPlot({
      width: box.clientWidth,
      height: box.clientHeight,
      padding: [2, 0, 1, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "hour" } },
      axes: [{ show: false }, { show: false }],
      scales: {
        x: { range: (_plot, first, last) => [Math.min(first, last - secondsMin), last] },
        y: { range: (_plot, _least, most) => [0, Math.max(most, box.parentElement.dataset.top)] },
      },
      series: [{}, { stroke: colour, fill: () => colour().replace(")", ", 0.15)"), width: 1.5, points: { show: false, filter: alone, size: 3 } }],
      hooks: { setCursor: [tell] },
    }, [[], []], box);
    box.append(label);
    return plot;
  }

  // A value between two gaps makes no line.
  const alone = ({ data: [, values] }) => [...values.keys()].filter(at => values[at] != null && values[at - 1] == null && values[at + 1] == null);

  function draw() {
    if (!rows.length) return;
    for (const box of document.querySelectorAll(".plot")) {
      if (!box.contains(plots.get(box.id)?.root ?? null)) {
        plots.get(box.id)?.destroy();
        plots.set(box.id, make(box));
      }
      const plot = plots.get(box.id);
      plot.setSize({ width: box.clientWidth, height: box.clientHeight });
      plot.setData([rows.map(row => row.time), rows.map(row => row[box.id] ?? null)]);
    }
  }

  async function again() {
    // Where there is no answer the page says its age.
    const answer = document.hidden ? null : await fetch("/api/history", { signal: AbortSignal.timeout(period) }).catch(() => null);
    if (answer?.ok) rows = await answer.json().catch(() => rows);
    setTimeout(again, period);
    draw();
  }
  again();
  addEventListener("resize", draw);
})();
