/// The files of the web console (docs/internals/console.md).
package enum ConsolePage {
    package static let html = Array(embeddedFiles["console.html"]!.utf8)
    package static let styleSheet = Array(embeddedFiles["console.css"]!.utf8)

    /// The ES modules, by file name.
    package static let modules = embeddedFiles.filter { $0.key.hasSuffix(".js") }.mapValues { Array($0.utf8) }

    /// The `Content-Security-Policy`. Only the node's own files can be scripts, and Trusted Types forbid `innerHTML` and
    /// its relatives. Connections may go to any host, because the page contacts other nodes.
    package static let securityPolicy =
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src http: https: ws: wss:; "
        + "require-trusted-types-for 'script'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
}
