// The WebSocket to /api/v1/live. It is open while the tab is visible and reconnects if it fails.

import { connect, explainSocketFailure, get, messageOf } from "../api";
import type { Store } from "../store";
import type { Model } from "./model";
import type { Update } from "./wire";

/** The render interval for routine updates. Significant changes are rendered after `URGENT_RENDER_MS`. */
const RENDER_MS = 1000;
const URGENT_RENDER_MS = 30;
const RETRY_MS = 1000;
/** Timeout for a dead connection. A node sends twice a second, and TCP can take minutes to notice a failure. */
const IDLE_TIMEOUT_MS = 5000;
/** Explaining a failure fetches the whole state, so it is not done for every attempt. */
const EXPLAIN_MS = 5000;
const PATH = "api/v1/live";

async function decode(data: string | ArrayBuffer): Promise<Update> {
  if (typeof data === "string") return JSON.parse(data);
  return new Response(new Response(data).body?.pipeThrough(new DecompressionStream("gzip"))).json();
}

export class Feed {
  private socket?: WebSocket;
  private lastMessageAt = 0;
  private explainedAt = 0;
  private renderTimer = 0;
  private readonly ticks = setInterval(() => this.tick(), RENDER_MS);
  private readonly tick = (): void => {
    if (document.hidden) return this.close();
    const quiet = Date.now() - this.lastMessageAt;
    if (this.socket && quiet > IDLE_TIMEOUT_MS) this.disconnected("The node has stopped sending updates.");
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
    const socket = connect(PATH, { gzip: "true" });
    [this.socket, this.lastMessageAt] = [socket, Date.now()];
    // Decompression is asynchronous, so queue the updates to preserve their order.
    let queue = Promise.resolve();
    socket.onmessage = ({ data }) => {
      this.lastMessageAt = Date.now();
      queue = queue
        .then(() => decode(data))
        .then((update) => {
          if (socket === this.socket && this.store.value.apply(update)) this.renderSoon();
        })
        .catch((error) => this.disconnected(`Cannot decode an update: ${messageOf(error)}`));
    };
    socket.onclose = () => socket === this.socket && this.rejected();
    socket.onopen = () => {
      this.explainedAt = 0;
      socket.onclose = ({ reason }) =>
        socket === this.socket && this.disconnected(reason || "The connection was lost.");
    };
  }

  private close(): void {
    this.socket?.close();
    this.socket = undefined;
  }

  private disconnected(reason: string): void {
    this.close();
    this.store.value.errorText ??= reason;
    // If the token has expired, this renews it or ends the session.
    get("api/v1/whoami").catch((cause) => (this.store.value.errorText &&= messageOf(cause)));
  }

  private rejected(): void {
    this.close();
    this.store.value.errorText ??= "The WebSocket did not open.";
    if (Date.now() - this.explainedAt < EXPLAIN_MS) return;
    this.explainedAt = Date.now();
    void explainSocketFailure(PATH, {})
      .catch(messageOf)
      .then((why) => (this.store.value.errorText &&= why));
  }

  private renderSoon(): void {
    this.renderTimer ||= window.setTimeout(() => {
      this.renderTimer = 0;
      this.store.set(this.store.value);
    }, URGENT_RENDER_MS);
  }
}
