// Starts the page.

import { render } from "preact";
import "./page.css";
import { App } from "./app";
import { begin } from "./session";

render(<App />, document.body.appendChild(document.createElement("div")));
void begin();
