// Ranks search results: names from the references first, then headings, then the topics in docs/README.md, then any text.
//
// Sphinx alone finds a heading only by its exact words, and splits the name of a setting into common words.

// What operators type, and the words that the documents use. Both are searched.
const SYNONYMS = [
  [/\brotat\w+/, "renew"],
  [/\b(down|dead|died|crashed)\b/, "lost"],
  [/\bscale (out|up)\b/, "add node"],
  [/\bscale (in|down)\b|\bdecommission\b/, "remove node"],
  [/\b(high )?latency\b/, "slow"],
  [/\bhot ?(keys?|spots?)\b/, "hot shard"],
  [/\bout of (memory|disk)( space)?\b/, "$1 full"],
  [/\boom\b/, "memory full"],
  [/\bflush(db)?\b/, "flushall"],
  [/\b(revert|recover|accidental\w*)\b/, "undo"],
  [/\b(downgrade|roll ?back)\b/, "roll back"],
  [/\bssl\b/, "tls"],
  [/\bupgrade policy\b/, "compatibility releases"],
  [/\bnetwork policy\b/, "limit who can connect"],
  [/\bpubsub\b/, "pub/sub keyspace events"],
  [/\bretention\b/, "backups kept"],
];
// `both` is for a heading on a page whose topics match too. `wholeQuery` is for a heading that matches without its page's title.
const SCORES = {
  name: 1000, partOfName: 500, heading: 100, topics: 122, wholeHeading: 30, title: 16, both: 5, wholeQuery: 1, operating: 35, using: 20,
};

const stemmer = new Stemmer();
const stems = (text) => splitQuery(text.toLowerCase()).filter((word) => !stopwords.has(word)).map((word) => stemmer.stemWord(word));
// A setting may be typed as an option or as an environment variable.
const plainName = (text) => text.toLowerCase().split(/[^a-z0-9]+/).filter((word) => word && word !== "raftcache").join("_");

function result(page, label, anchor, score) {
  const { docnames, titles, filenames } = Search._index;
  const title = label === titles[page] ? label : `${titles[page]} > ${label}`;
  return [docnames[page], title, anchor ? `#${anchor}` : "", null, score, filenames[page], "title"];
}

// The index entries that `search_entries` has made: names have an anchor, and topics have none.
const entries = () =>
  Object.entries(Search._index.indexentries).flatMap(([text, places]) => places.map(([page, anchor]) => ({ text, page, anchor })));

function* byName(query) {
  const wanted = plainName(query);
  for (const { text, page, anchor } of entries().filter((each) => wanted && each.anchor)) {
    // Separate words are more likely a question than a name.
    if (plainName(text) === wanted) yield result(page, text, anchor, /\s/.test(query) ? SCORES.heading : SCORES.name);
    else if (/[._-]/.test(query) && plainName(text).includes(wanted)) yield result(page, text, anchor, SCORES.partOfName - text.length);
  }
}

function* byWords(query) {
  const words = stems(query);
  const { alltitles, titles } = Search._index;
  const hasAll = (text, page) => words.length && words.every((word) => stems(`${text} ${titles[page]}`).includes(word));
  const answering = new Set(entries().filter(({ text, page, anchor }) => !anchor && hasAll(text, page)).map((each) => each.page));
  for (const page of answering) yield result(page, titles[page], "", SCORES.topics);
  for (const [heading, places] of Object.entries(alltitles)) {
    const own = stems(heading);
    const share = own.filter((word) => words.includes(word)).length / own.length;
    for (const [page, anchor] of share ? places : []) {
      const points = SCORES.heading + SCORES.wholeHeading * share + (anchor ? 0 : SCORES.title) + (answering.has(page) ? SCORES.both : 0);
      if (hasAll(heading, page)) yield result(page, heading, anchor, points + (words.every((word) => own.includes(word)) ? SCORES.wholeQuery : 0));
    }
  }
  for (const found of Search.performTermsSearch(new Set(words), new Set())) {
    found[4] += 10 * stems(found[1]).filter((word) => words.includes(word)).length;
    yield found;
  }
}

// Guides come before references and internals.
function score([path, , , , points]) {
  if (path.endsWith("-reference")) return points;
  if (/^docs\/how-to\/(operations|troubleshooting)\//.test(path)) return points + SCORES.operating;
  return points + (/^docs\/(tutorials|how-to|reference)\//.test(path) ? SCORES.using : 0);
}

// Sphinx expects the best result last.
Search._performSearch = (typed) => {
  const query = typed.trim().toLowerCase();
  const reworded = SYNONYMS.map(([pattern, words]) => query.replace(pattern, words));
  const all = SYNONYMS.reduce((text, [pattern, words]) => text.replace(pattern, words), query);
  // "down" and "out" are stop words, without which the query would mean something else.
  const queries = new Set(all !== query && /\b(down|out|up)\b/.test(query) ? [all] : [query, ...reworded, all]);
  const found = [...byName(query), ...[...queries].flatMap((each) => [...byWords(each)])].sort((a, b) => score(b) - score(a));
  return found.filter(([path, , anchor], at) => !found.slice(0, at).some((better) => better[0] === path && (!anchor || better[2] === anchor))).reverse();
};
