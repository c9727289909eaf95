// Draws two series over the last five minutes, and marks the elections.
import { make } from "./shared.js";

export const SECONDS = 300;
const HEIGHT = 160, TOP = 16, BOTTOM = HEIGHT - 18, LEFT = 50;
const CLASSES = ["first", "second"];

function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** A scale returns its grid line values, and a function that maps a value to a height between 0 and 1. */
export function linear(values) {
  const most = Math.max(10, ...values), unit = 10 ** Math.floor(Math.log10(most));
  const top = unit * [1, 2, 4, 6, 8, 10].find((factor) => factor * unit >= most);
  return [[0, top / 2, top], (value) => value / top];
}

/** The scale for latencies: on a linear scale, one election spike would flatten everything else. */
export function logarithmic(values) {
  const low = Math.floor(Math.log10(Math.min(100, ...values))), high = Math.ceil(Math.log10(Math.max(1e4, ...values)));
  const lines = Array.from({ length: high - low + 1 }, (_, step) => 10 ** (low + step));
  return [lines, (value) => (Math.log10(value) - low) / (high - low)];
}

/**
 * Draw a chart into `figure`. `series` maps each name to its values by age in seconds, with null for gaps.
 * `elections` lists the age and term of each election.
 */
export function drawChart(figure, series, elections, scale, show) {
  const width = figure.clientWidth, entries = Object.entries(series);
  const [lines, heightOf] = scale(Object.values(series).flat().filter((value) => value !== null));
  const x = (age) => (width - 1 - (age / SECONDS) * (width - 1 - LEFT)).toFixed(1);
  const y = (value) => (BOTTOM - heightOf(value) * (BOTTOM - TOP)).toFixed(1);
  const shapes = [];
  for (const value of lines) {
    shapes.push(shape("line", { x1: LEFT, x2: width, y1: y(value), y2: y(value) }));
    shapes.push(shape("text", { x: LEFT - 6, y: y(value), dy: 4, "text-anchor": "end" }, show(value)));
  }
  for (let age = 0; age <= SECONDS; age += 60) {
    const place = { x: x(age), y: HEIGHT - 3, "text-anchor": age ? "middle" : "end" };
    shapes.push(shape("text", place, age ? `−${age / 60} min` : "now"));
  }
  let labeled = Infinity;
  for (const { age, term } of elections) {
    const title = shape("title", {}, `election for term ${term}`);
    shapes.push(shape("line", { class: "election", x1: x(age), x2: x(age), y1: 2, y2: BOTTOM }, title));
    if (labeled - x(age) > 60) shapes.push(shape("text", { x: x(age) - 4, y: 11, "text-anchor": "end" }, "election"));
    labeled = x(age);
  }
  const legend = entries.map(([name, values], number) => {
    // An isolated value is drawn as a short dash.
    const step = (value, age) => `${values[age - 1] == null ? "M" : "L"}${x(age)} ${y(value)}h-.5`;
    const d = values.map((value, age) => (value === null ? "" : step(value, age))).join("");
    shapes.push(shape("path", { class: CLASSES[number], d }));
    return make("span", CLASSES[number], `${name} `, make("b", "", values[0] === null ? "–" : show(values[0])));
  });
  const peaks = entries.map(([name, values]) => `${name} up to ${show(Math.max(...values))}`);
  const label = `Last five minutes: ${peaks.join(", ")}, ${elections.length} elections`;
  figure.replaceChildren(make("figcaption", "", ...legend), shape("svg", { role: "img", "aria-label": label }, ...shapes));
}
