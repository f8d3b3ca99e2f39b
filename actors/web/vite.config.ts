import { defineConfig } from "vite";

export default defineConfig({
  // Relative URLs let a proxy serve the page under any path.
  base: "./",
  build: {
    // The content security policy does not allow data: URLs.
    assetsInlineLimit: 0,
    modulePreload: false,
    license: { fileName: "LICENSES.md" },
    // listeners/http/web.rs embeds the files by these names.
    rolldownOptions: { output: { entryFileNames: "web/page.js", assetFileNames: "web/page[extname]" } },
  },
});
