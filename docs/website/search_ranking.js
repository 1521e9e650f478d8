// The ranking of search results. Sphinx gives all pages with a word in any heading the same score, and sorts them by name.
var Scorer = {
  // These are the default weights, which a custom scorer must repeat.
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // Prefers results whose title or file name has the searched words, and then guides to references and internals.
  score([path, title, , , score]) {
    const words = new URLSearchParams(location.search).get("q").toLowerCase().match(/\w{3,}/g) ?? [];
    const name = `${title} ${path.split("/").pop()}`.toLowerCase();
    const isGuide = /^docs\/(using\/|operating\/|[^/]+$)/.test(path) && !path.endsWith("-reference");
    return score + 5 * words.filter((word) => name.includes(word)).length + (isGuide ? 3 : 0);
  },
};
