// Fetches the records before and after a line, from its source, its host or its service.

import { SECOND } from "../time";
import { EVERYTHING, quote, selector } from "./logql";
import { fetchPage, type Labels, type Line, PAGE_MAX, searchOf } from "./records";

const SPAN = 86_400n * SECOND;
const LEVEL_LABEL = /^(detected_|log_?|syslog_)?(level|lvl|severity|priority)(_?(name|text|number))?$/i;
const HOST_NAMES = ["host", "host_name", "hostname", "node_name", "k8s_node_name"];
const POD_NAMES = ["k8s_pod_name", "pod", "pod_name", "kubernetes_pod_name", "container_id", "service_instance_id"];

export interface Scope {
  title: string;
  /** The labels of the streams to read. */
  labels?: Labels;
  /** Whether to leave out streams that have additional labels. */
  exact?: boolean;
  stage?: string;
}

/** The labels that say where a record came from. Each level of one source can be a stream of its own. */
const sourceOf = ({ labels }: Line): Labels =>
  Object.fromEntries(Object.entries(labels).filter(([name]) => !LEVEL_LABEL.test(name) && !name.startsWith("__")));

export function scopesOf(line: Line): Scope[] {
  const { labels, fields, keys } = line;
  const source = sourceOf(line);
  const host = HOST_NAMES.find((name) => labels[name] || fields[name]) ?? "";
  // A label filter also finds the services that send the host as a field, or under another name.
  const onHost = (value: string) => `| ${HOST_NAMES.map((name) => `${name}=${quote(value)}`).join(" or ")}`;
  const [hostName, { service_name }] = [labels[host] || fields[host], labels];
  // Replicas that send their pod or host as a field share a stream.
  const pod = POD_NAMES.find((name) => labels[name] || fields[name] || keys[name]);
  const own = pod ?? host;
  const value = fields[own] || (pod && keys[pod]);
  const replica = value && !labels[own] ? `${fields[own] ? "" : "| extract() "}| ${own}=${quote(value)}` : "";
  return [
    { title: "This source", labels: source, exact: true, stage: replica },
    ...(hostName ? [{ title: `Host ${hostName}`, stage: onHost(hostName) }] : []),
    ...(service_name ? [{ title: `Service ${service_name}`, labels: { service_name } }] : []),
  ];
}

async function fetchSide(
  line: Line,
  scope: Scope,
  after: boolean,
  limit: number,
  signal: AbortSignal,
): Promise<Line[]> {
  const { labels, exact, stage = "" } = scope;
  const range = { start: line.at > SPAN ? line.at - SPAN : 0n, end: line.at + SPAN };
  const search = {
    ...searchOf(`${labels ? selector(labels) : EVERYTHING} ${stage}`, range, after),
    tenant: line.tenant,
  };
  const { lines } = await fetchPage(search, { cursor: line.id, limit: Math.min(limit, PAGE_MAX) }, signal);
  // A selector also matches streams that have additional labels. An empty value excludes them.
  const extra =
    labels && exact
      ? lines.flatMap((one) => Object.keys(sourceOf(one))).filter((name) => !Object.hasOwn(labels, name))
      : [];
  if (!extra.length) return lines;
  const narrowed = { ...labels, ...Object.fromEntries(extra.map((name) => [name, ""])) };
  return fetchSide(line, { ...scope, labels: narrowed }, after, limit, signal);
}

/** Returns the line with up to `count` lines on each side, oldest first. */
export async function fetchSurroundings(line: Line, scope: Scope, count: number, signal: AbortSignal): Promise<Line[]> {
  const [before, after] = await Promise.all([
    fetchSide(line, scope, false, count, signal),
    fetchSide(line, scope, true, count, signal),
  ]);
  return [...before.reverse(), line, ...after];
}
