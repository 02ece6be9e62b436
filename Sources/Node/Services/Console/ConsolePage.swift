/// The web console: a single HTML page with its style sheet and script inlined.
package enum ConsolePage {
    package static let html: [UInt8] = {
        let page = PackageResources.console_html.split(separator: UInt8(ascii: "\n"), omittingEmptySubsequences: false)
        let parts = ["<!-- style -->": PackageResources.console_css, "<!-- script -->": PackageResources.console_js]
        return Array(
            page.map { line in parts[String(decoding: line, as: UTF8.self)] ?? Array(line) }.joined(
                separator: "\n".utf8))
    }()

    /// The `Content-Security-Policy`. It allows only inline scripts and styles, but connections to any host, because
    /// the page contacts other nodes.
    package static let securityPolicy =
        "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; connect-src http: https: ws: wss:; "
        + "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
}
