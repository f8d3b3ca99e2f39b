// The entry point of the page.

import { render } from "preact";
import "./page.css";
import { App } from "./app";
import { startSession } from "./session";

render(<App />, document.body.appendChild(document.createElement("div")));
void startSession();
