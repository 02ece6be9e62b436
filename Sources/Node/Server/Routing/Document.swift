import Console
import JSON
import NodeCore
import ServiceKit
import Transport

/// A static file that the server serves from memory. Each is built when it is first requested.
struct Document: Sendable {
    let contentType: StaticString
    var headers = HTTPHeaderLines()
    let body: [UInt8]

    static let javaScript = Document(contentType: "text/javascript", body: Array(JavaScriptClient.module.utf8))
    static let typeDeclarations = Document(
        contentType: "text/plain; charset=utf-8", body: Array(JavaScriptClient.declarations.utf8))
    static let openAPI = Document(
        contentType: "application/json", body: Router.standard.reference(release: Release.version).openAPI.encoded())
    static let reference = page(
        Array(Router.standard.reference(release: Release.version).page.utf8),
        policy: "default-src 'none'; script-src 'unsafe-inline'; style-src 'self'")
    static let console = page(ConsolePage.html, policy: ConsolePage.securityPolicy)
    static let consoleFiles = ConsolePage.modules.mapValues { Document(contentType: "text/javascript", body: $0) }
        .merging(["console.css": Document(contentType: "text/css", body: ConsolePage.styleSheet)]) { $1 }

    private static func page(_ html: [UInt8], policy: String) -> Document {
        var page = Document(contentType: "text/html; charset=utf-8", body: html)
        page.headers.add("Content-Security-Policy", policy)
        return page
    }
}
