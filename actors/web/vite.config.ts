import { defineConfig } from "vite";

export default defineConfig({
  // Relative addresses let a proxy serve the page below any path.
  base: "./",
  build: {
    // The content security policy allows no data: address.
    assetsInlineLimit: 0,
    modulePreload: false,
    license: { fileName: "LICENSES.md" },
    // listeners/http/web.rs embeds the files by these names.
    rolldownOptions: { output: { entryFileNames: "web/page.js", assetFileNames: "web/page[extname]" } },
  },
});
