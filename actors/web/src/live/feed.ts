// The socket of /api/v1/live. It is open while the tab is in sight, and is opened again when it breaks.

import { connect, get, messageOf } from "../api";
import type { Store } from "../store";
import type { Model } from "./model";
import type { Update } from "./wire";

/** Numbers are drawn so often: nobody reads them faster. News is drawn sooner. */
const NUMBERS_MS = 1000;
const NEWS_MS = 30;
const RETRY_MS = 1000;
/** A node sends twice a second. A socket does not notice a cut cable for minutes. */
const SILENCE_MS = 5000;

async function decode(data: string | ArrayBuffer): Promise<Update> {
  if (typeof data === "string") return JSON.parse(data);
  return new Response(new Response(data).body?.pipeThrough(new DecompressionStream("gzip"))).json();
}

export class Feed {
  private socket?: WebSocket;
  private heard = 0;
  private drawing = 0;
  private readonly ticks = setInterval(() => this.tick(), NUMBERS_MS);
  private readonly tick = (): void => {
    if (document.hidden) return this.close();
    const quiet = Date.now() - this.heard;
    if (this.socket && quiet > SILENCE_MS) this.lost("The node has fallen silent.");
    else if (!this.socket && quiet >= RETRY_MS) this.open();
    this.store.set(this.store.value);
  };

  constructor(private readonly store: Store<Model>) {
    document.addEventListener("visibilitychange", this.tick);
    this.tick();
  }

  stop(): void {
    document.removeEventListener("visibilitychange", this.tick);
    clearInterval(this.ticks);
    this.close();
  }

  private open(): void {
    const socket = connect("api/v1/live", { gzip: "true" });
    [this.socket, this.heard] = [socket, Date.now()];
    // Inflating takes a while, and updates must keep their order.
    let queue = Promise.resolve();
    socket.onmessage = ({ data }) => {
      this.heard = Date.now();
      queue = queue
        .then(() => decode(data))
        .then((update) => {
          if (socket === this.socket && this.store.value.apply(update)) this.drawSoon();
        })
        .catch((error) => this.lost(`An update cannot be read: ${messageOf(error)}`));
    };
    socket.onclose = ({ reason }) => socket === this.socket && this.lost(reason);
  }

  private close(): void {
    this.socket?.close();
    this.socket = undefined;
  }

  /** A browser does not tell why a socket was refused. A plain request finds out, and renews the token. */
  private lost(reason: string): void {
    const model = this.store.value;
    const isNews = !model.trouble;
    this.close();
    model.trouble ??= reason || "The WebSocket to the node is closed. A proxy in between must pass it on.";
    get(isNews ? "api/v1/live" : "api/v1/whoami").catch((error) => (model.trouble &&= messageOf(error)));
  }

  private drawSoon(): void {
    this.drawing ||= window.setTimeout(() => {
      this.drawing = 0;
      this.store.set(this.store.value);
    }, NEWS_MS);
  }
}
