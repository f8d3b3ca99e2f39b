// The WebSocket to /api/v1/live. It is open while the tab is visible and reconnects if it fails.

import { connect, get, messageOf } from "../api";
import type { Store } from "../store";
import type { Model } from "./model";
import type { Update } from "./wire";

/** The render interval for routine updates. Significant changes are rendered after `URGENT_RENDER_MS`. */
const RENDER_MS = 1000;
const URGENT_RENDER_MS = 30;
const RETRY_MS = 1000;
/** Timeout for a dead connection. A node sends twice a second, and TCP can take minutes to notice a failure. */
const IDLE_TIMEOUT_MS = 5000;

async function decode(data: string | ArrayBuffer): Promise<Update> {
  if (typeof data === "string") return JSON.parse(data);
  return new Response(new Response(data).body?.pipeThrough(new DecompressionStream("gzip"))).json();
}

export class Feed {
  private socket?: WebSocket;
  private lastMessageAt = 0;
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
    const socket = connect("api/v1/live", { gzip: "true" });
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
    socket.onclose = ({ reason }) => socket === this.socket && this.disconnected(reason);
  }

  private close(): void {
    this.socket?.close();
    this.socket = undefined;
  }

  /** Browsers do not expose why a WebSocket was rejected. An HTTP request finds the reason and renews the token. */
  private disconnected(reason: string): void {
    const model = this.store.value;
    const isFirstFailure = !model.errorText;
    this.close();
    model.errorText ??=
      reason || "The WebSocket to the node was closed. If you use a proxy, it must forward WebSockets.";
    get(isFirstFailure ? "api/v1/live" : "api/v1/whoami").catch((cause) => (model.errorText &&= messageOf(cause)));
  }

  private renderSoon(): void {
    this.renderTimer ||= window.setTimeout(() => {
      this.renderTimer = 0;
      this.store.set(this.store.value);
    }, URGENT_RENDER_MS);
  }
}
