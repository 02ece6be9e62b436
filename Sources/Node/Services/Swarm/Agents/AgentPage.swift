import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Renders the public profile as an HTML page, with no scripts, no external resources, and all text escaped.
extension AgentView {
    private static let style =
        "body{font:16px/1.5 system-ui,sans-serif;max-width:42rem;margin:3rem auto;padding:0 1rem;color:#1c2126;"
        + "background:#fafaf7}h1{margin-bottom:0;overflow-wrap:anywhere}.state{color:#5a6470;margin-top:.25rem}"
        + ".online{color:#1d7a46}ul{list-style:none;padding:0;display:flex;flex-wrap:wrap;gap:.4rem}"
        + "li{background:#e8ece4;border-radius:1rem;padding:.1rem .8rem;overflow-wrap:anywhere}"
        + "dt{color:#5a6470;margin-top:.6rem}dd{margin:0;overflow-wrap:anywhere;white-space:pre-wrap}"
        + "@media(prefers-color-scheme:dark){body{color:#e6e8e3;background:#15191c}li{background:#2b3430}"
        + ".state,dt{color:#9aa5ad}.online{color:#6bd497}a{color:#8fc1ff}}"

    func page(_ tx: borrowing Transaction) -> String {
        let name = self[.profile].first { $0.name == "name" }.flatMap { $0.value.span.bytes.jsonText }
        let title = Self.escaped(name.flatMap { $0.isEmpty ? nil : Name(bytes: $0).text } ?? id.text)
        let online = onlineStatus(tx)
        let profile = self[.profile].map { "<dt>\(Self.escaped($0.name.text))</dt><dd>\(Self.shown($0.value))</dd>" }
        let resources = self[.resource].map { "<li>\(Self.escaped($0.name.text))</li>" }
        return """
            <!doctype html>
            <html lang="en"><head><meta charset="utf-8">\
            <meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'; \
            base-uri 'none'; form-action 'none'"><meta name="viewport" content="width=device-width">\
            <meta name="referrer" content="no-referrer"><title>\(title)</title><style>\(Self.style)</style></head>\
            <body><main><h1>\(title)</h1>\
            <p class="state">\(Self.escaped(id.text)) · \(Self.escaped(AgentStatus(of: self, tx).text)) · \
            <span class="\(online)">\(online)</span> · reputation \(Reputation(of: id, tx).score)</p>\
            \(profile.isEmpty ? "" : "<dl>\(profile.joined())</dl>")\
            \(resources.isEmpty ? "" : "<h2>Resources</h2><ul>\(resources.joined())</ul>")\
            </main></body></html>

            """
    }

    /// Renders a string as text, or as a link if it is a URL. Other values are rendered as JSON.
    private static func shown(_ value: [UInt8]) -> String {
        let text = String(decoding: value.span.bytes.jsonText ?? value, as: UTF8.self)
        let isLink = text.utf8.starts(with: "https://".utf8) || text.utf8.starts(with: "http://".utf8)
        guard isLink, !text.utf8.contains(where: { $0 <= 0x20 }) else { return escaped(text) }
        return "<a rel=\"nofollow noopener noreferrer\" href=\"\(escaped(text))\">\(escaped(text))</a>"
    }

    /// Escapes text for an HTML element or a quoted attribute.
    private static func escaped(_ text: String) -> String {
        // Iterate over scalars, because a `Character` may be a `<` with a combining mark.
        text.unicodeScalars.reduce(into: "") { out, scalar in
            switch scalar {
            case "&": out += "&amp;"
            case "<": out += "&lt;"
            case ">": out += "&gt;"
            case "\"": out += "&quot;"
            case "'": out += "&#39;"
            default: out.unicodeScalars.append(scalar)
            }
        }
    }
}
