// The confusion matrix and the scores by class of a run's latest evaluation. `element` and `table` are in page.js.
"use strict";

function classCards(classes) {
  if (!classes) return [];
  const card = ({ title, headings, rows }) =>
    element("section", element("h2", title, element("small", `eval at step ${classes.step}`)), ...table(headings, rows));
  const cards = classes.tables.map(card);
  cards[0].append(...classes.warnings.map((text) => element("p", `Warning: ${text}.`)));
  return cards;
}
