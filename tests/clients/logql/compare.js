// Compares Millpond's LogQL parser with Grafana's published grammar, on the fixed expressions in expressions.txt and on many random ones.
// Every disagreement must match a rule in differences.json, by Millpond's error or by the expression. If a rule sets "formatted", the
// grammar must accept Millpond's formatted output; if that value is a pattern, its matches are removed first. Every rule must be used at
// least once, and formatting must be idempotent.
// Usage: node compare.js MILLPOND [RANDOM_COUNT [SEED]]
import { spawnSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { parser } from '@grafana/lezer-logql';
import { Draw } from './draw.js';

const here = (name) => readFileSync(new URL(name, import.meta.url), 'utf8');
const [millpond, drawn = '6000', seed = '5'] = process.argv.slice(2);
if (!millpond) {
  console.error('usage: node compare.js MILLPOND [RANDOM_COUNT [SEED]]');
  process.exit(2);
}

function grammarAccepts(text) {
  let accepted = true;
  parser.parse(text).iterate({ enter: (node) => { accepted &&= !node.type.isError; } });
  return accepted;
}

/** Returns the formatted form or the error for each expression. */
function read(expressions) {
  const input = expressions.map((text) => `${JSON.stringify(text)}\n`).join('');
  const ran = spawnSync(millpond, ['fmt', '--json'], { input, encoding: 'utf8', maxBuffer: 1 << 28 });
  const lines = (ran.stdout ?? '').trimEnd().split('\n');
  if (ran.error || lines.length !== expressions.length) {
    throw new Error(`${millpond} fmt returned ${lines.length} of ${expressions.length} lines: ${ran.error ?? ran.stderr}`);
  }
  return lines.map((line) => JSON.parse(line));
}

/** Returns true unless the rule requires the grammar to accept the formatted expression and it does not. */
function explains({ formatted: must }, formatted) {
  if (!must) return true;
  return grammarAccepts(must === true ? formatted : formatted.replaceAll(new RegExp(must, 'gu'), ''));
}

const chosen = here('expressions.txt').split('\n')
  .filter((line) => line !== '' && !(line.startsWith('#') && !line.includes('␤')))
  .map((line) => line.replaceAll('␤', '\n'));
const draw = new Draw(Number(seed));
const expressions = [...new Set([...chosen, ...Array.from({ length: Number(drawn) }, () => draw.expression())])];
const rules = JSON.parse(here('differences.json')).map((rule) => (
  { ...rule, pattern: new RegExp(rule.error ?? rule.expression, 'u'), seen: 0 }));

const answers = read(expressions);
const again = read(answers.flatMap(({ formatted }) => formatted ?? []));
const unexplained = [];
const count = { both: 0, neither: 0, 'only the grammar': 0, 'only Millpond': 0 };
let formattedAt = 0;
expressions.forEach((text, at) => {
  const { formatted, error } = answers[at];
  const theirs = grammarAccepts(text);
  if (formatted !== undefined) {
    const twice = again[formattedAt];
    formattedAt += 1;
    if (twice.formatted !== formatted) unexplained.push(`formatting is not idempotent: ${text}\n  ${formatted}\n  ${twice.formatted ?? twice.error}`);
  }
  if (theirs === (error === undefined)) {
    count[theirs ? 'both' : 'neither'] += 1;
    return;
  }
  count[theirs ? 'only the grammar' : 'only Millpond'] += 1;
  const rule = rules.find((rule) => (theirs
    ? rule.accepts === 'grammar' && rule.pattern.test(error)
    : rule.accepts === 'millpond' && rule.pattern.test(text) && explains(rule, formatted)));
  if (rule) rule.seen += 1;
  else unexplained.push(`only ${theirs ? 'the grammar' : 'Millpond'} accepts: ${text}${error ? `\n  ${error}` : ''}`);
});

console.log(`${chosen.length} fixed and ${drawn} random expressions, ${expressions.length} distinct: ${JSON.stringify(count)}`);
for (const { name, accepts, seen } of rules) console.log(`  ${String(seen).padStart(5)} only ${accepts}: ${name}`);
const idle = rules.filter(({ seen }) => seen === 0).map(({ name }) => `unused rule in differences.json: ${name}`);
const lopsided = Math.min(count.both, count.neither) < expressions.length / 5 ? ['inconclusive: too few expressions were accepted, or too few rejected'] : [];
const failures = [...unexplained, ...idle, ...lopsided];
for (const failure of failures.slice(0, 60)) console.log(failure);
if (failures.length > 0) {
  console.log(`${failures.length} failures`);
  process.exit(1);
}
