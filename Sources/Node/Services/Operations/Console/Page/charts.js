// Charts that are drawn with plain elements, so that they fit any width.

import { h } from "./dom.js";

const share = (part, whole) => `${(100 * Math.max(0, Math.min(1, whole ? part / whole : 0))).toFixed(2)}%`;

/** The smallest of 2, 4, 6, 10, 20, 40, … that is at least `value`, so that half of it is a round number, too. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return [2, 4, 6, 10].map((factor) => factor * power).find((limit) => limit >= value);
}

/**
 * A chart of stacked bars. Each bar has a `label` and one of the `values` for each of the `series`, which have a `name` and
 * a `tone`. `summary` replaces the chart for screen readers.
 */
export function barChart({ bars, series, format, summary }) {
  const top = roundUp(Math.max(...bars.map(({ values }) => values.reduce((a, b) => a + b, 0))) || 1);
  const describe = ({ label, values }) => `${label}: ${series.map(({ name }, at) => `${format(values[at])} ${name}`).join(", ")}`;
  return h("figure.chart", { role: "img", "aria-label": summary },
    h("div.axis", {}, [top, top / 2, 0].map((value) => h("span", {}, format(value)))),
    h("div.bars", {}, bars.map((bar) => h("div", { title: describe(bar) },
      series.map(({ tone }, at) => bar.values[at] > 0 && h("i", { key: at, class: tone, style: { height: share(bar.values[at], top) } }))))),
    h("div.labels", {}, [0, bars.length >> 1, bars.length - 1].map((at) => h("span", {}, bars[at].label))),
    series.length > 1 && h("div.legend", {}, series.map(({ name, tone }) => h("span", {}, h("i", { class: tone }), name))));
}

/** A horizontal bar. It repeats a number that is shown beside it, so screen readers skip it. */
export const meter = (part, whole, tone = "info") =>
  h("span.meter", { "aria-hidden": "true" }, h("i", { class: tone, style: { width: share(part, whole) } }));

/** A bar from `start` to `end` on an axis from 0 to `length`. */
export const span = (start, end, length, tone) =>
  h("i", { class: tone, style: { left: `min(${share(start, length)}, 100% - 4px)`, width: share(end - start, length) } });

/** A dot at `value` on a bar from `low` to `high`, on an axis from 0 to 1. It repeats numbers that its row has as text. */
export const estimate = (value, low, high, tone) =>
  h("span.estimate", { class: tone, "aria-hidden": "true" }, span(low, high, 1), h("b", { style: { left: share(value, 1) } }));

/** The labels of a horizontal axis from 0 to 100%. */
export const percentAxis = (title) =>
  h("div.scale", { "aria-hidden": "true" },
    h("div", {}, [0, 25, 50, 75, 100].map((value) => h("span", {}, `${value}%`))),
    h("p", {}, title));
