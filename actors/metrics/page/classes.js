// The confusion matrix and the scores by class of a run's latest evaluation. `element` and `table` are in page.js.
"use strict";

/** Shade each cell of a confusion matrix by its share of the row: the right ones green, and the wrong ones red. */
function shade(matrix) {
  matrix.className = "matrix";
  [...matrix.children].slice(1).forEach((row, index) => {
    const cells = [...row.children].slice(1);
    const counts = cells.map((cell) => Number(cell.textContent.replaceAll(",", "")));
    const total = counts.reduce((sum, count) => sum + count) || 1;
    cells.forEach((cell, column) => {
      const share = Math.round(55 * Math.sqrt(counts[column] / total));
      cell.className = "shaded";
      cell.style = `--tint: var(--${column === index ? "green" : "red"}); --share: ${share}%`;
    });
  });
}

function classCards(classes) {
  if (!classes) return [];
  const card = ({ title, headings, rows }) =>
    element("section", element("h2", title, element("small", `eval at step ${classes.step}`)), ...table(headings, rows));
  const cards = classes.tables.map(card);
  if (classes.tables[0].is_matrix) shade(cards[0].querySelector("table"));
  cards[0].append(...classes.warnings.map((text) => element("p", `Warning: ${text}.`)));
  return cards;
}
