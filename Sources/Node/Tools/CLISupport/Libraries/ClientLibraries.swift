/// The single-file client library that every node serves.
package enum ClientLibraries {
    package static let javaScript = Array(embeddedFiles["hypha.mjs"]!.utf8)
    package static let typeDeclarations = Array(embeddedFiles["hypha.d.mts"]!.utf8)
}
