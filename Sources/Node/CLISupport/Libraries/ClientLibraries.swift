/// The single-file client libraries that every node serves.
package enum ClientLibraries {
    package static let python = PackageResources.hypha_py
    package static let javaScript = PackageResources.hypha_mjs
}
