/// The single-file client library that every node serves.
package enum ClientLibraries {
    package static let javaScript = PackageResources.hypha_mjs
    package static let typeDeclarations = PackageResources.hypha_d_mts
}
