// The theme searches in a web worker, which browsers refuse to start from a file:// address. Run its script in a frame there.
if (location.protocol === "file:") {
  window.Worker = class extends EventTarget {
    constructor(url) {
      super();
      this.scope = new Promise((resolve) => {
        const frame = document.createElement("iframe");
        frame.hidden = true;
        frame.srcdoc = `<script src="${url}"></script>`;
        frame.onload = () => {
          frame.contentWindow.postMessage = (data) => this.dispatchEvent(new MessageEvent("message", { data }));
          resolve(frame.contentWindow);
        };
        // A frame blocks the page while it builds the index, so wait until the visitor searches.
        const input = document.querySelector("[data-md-component=search-query]");
        input.addEventListener("focus", () => document.body.append(frame), { once: true });
      });
    }

    async postMessage(data) {
      (await this.scope).dispatchEvent(new MessageEvent("message", { data }));
    }
  };
}
