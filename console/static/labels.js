// Errors name the API's parameters, but people know a field by its label.

/** Quoted text is the user's own, and stays as it is. */
const QUOTED_OR_WORD = /'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[\w.-]*\w/g;

/** Returns an error's message with the labels of a form's fields in place of their parameters. */
export function withLabels(message, form) {
  const labels = new Map();
  for (const input of form.elements) {
    const label = input.labels?.[0]?.firstChild.nodeValue;
    if (label) labels.set(input.name.split(":").at(-1), label.split(/[:;,]/)[0].trim());
  }
  // A plain word such as "name" or "to" is a parameter only where it is the subject of the message.
  const isSubject = (word, at) => at === 0 && /^(:|=| must | is required| is empty)/.test(message.slice(word.length));
  return message.replace(QUOTED_OR_WORD, (word, at) => {
    const isParameter = labels.has(word) && (word.includes("_") || isSubject(word, at));
    return isParameter ? `“${labels.get(word)}”` : word;
  });
}
