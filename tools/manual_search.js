// Ranks the search results of the manual's site, and gives each result a section and a summary.
//
// Sphinx scores a match only by whether it is in a heading, and sorts equal scores by title.
// tools/manual.py prepends PAGES, which maps each page to its summary in the order of the navigation.
/* global PAGES, Search, Stemmer, location, splitQuery, stopwords */

// The page's title and its summary each add this score if they match the query.
const SUBJECT_SCORE = 10;
// The position in the navigation adds less than the difference between a partial and a whole word.
const POSITION_SCORE = 2;

/** Return the stems of the words in `text`, without stop words. */
function stemsOf(text) {
  const stemmer = new Stemmer();
  return splitQuery(text.toLowerCase())
    .filter((word) => !stopwords.has(word))
    .map((word) => stemmer.stemWord(word));
}

/** Return whether `text` contains every word of the query. */
function matchesQuery(text) {
  const stems = stemsOf(text);
  return stemsOf(new URLSearchParams(location.search).get("q")).every((stem) => stems.includes(stem));
}

/** Return the shortest heading of a page that matches the query, and its anchor. */
function findSection(page) {
  const { alltitles, docnames } = Search._index;
  const number = docnames.indexOf(page);
  return Object.entries(alltitles)
    .flatMap(([heading, places]) => places.filter(([file]) => file === number).map(([, anchor]) => ({ heading, anchor })))
    .filter(({ heading }) => matchesQuery(heading))
    .sort((one, other) => one.heading.length - other.heading.length)[0];
}

globalThis.Scorer = {
  // These are Sphinx's default scores.
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  /** Return the score of a result. Sphinx has no hook for the display, so also change the result in place. */
  score(result) {
    const [page, title, anchor, , score] = result;
    const names = Object.keys(PAGES);
    const { docnames, titles } = Search._index;
    const subjects = [titles[docnames.indexOf(page)], PAGES[page]].filter(matchesQuery);
    const section = anchor || matchesQuery(title) ? undefined : findSection(page);
    if (section) result.splice(1, 2, `${title} > ${section.heading}`, `#${section.anchor}`);
    result[3] = PAGES[page];
    return score + SUBJECT_SCORE * subjects.length + POSITION_SCORE * (1 - names.indexOf(page) / names.length);
  },
};
