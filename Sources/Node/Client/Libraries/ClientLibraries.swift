/// Clients of a cluster that are one file each, as every node serves them.
package enum ClientLibraries {
    package static let python = PackageResources.hypha_py
    package static let javaScript = PackageResources.hypha_mjs
}
