import CLISupport
import Engine
import Glibc
import Gossip
import Transport

/// The data directories of tenants, which are in `tenants` inside a node's directory. Each is named by
/// `TenantIdentity.id`.
enum TenantDirectories {
    static let name = "tenants"

    static func path(of realm: String, in directory: String) -> String { "\(directory)/\(name)/\(realm)" }

    /// The ids of the tenants that have data files in a node's directory, sorted. Removed tenants are included.
    static func realms(in directory: String) throws(Problem) -> [String] {
        var found: [String] = []
        for realm in try entries(of: "\(directory)/\(name)").sorted() {
            let files = try entries(of: path(of: realm, in: directory))
            if files.contains(where: { DataFile(name: $0) != nil }) { found.append(realm) }
        }
        return found
    }

    /// The keys that decrypt a tenant's records; nil if the cluster's keys are not available.
    static func secrets(of realm: String, from secrets: Cluster.Secrets?) -> Cluster.Secrets? {
        guard let secrets, let library = try? OpenSSL.shared.get() else { return nil }
        return Instance.secrets(of: realm, from: secrets, library)
    }

    /// The names in a directory; none if the path is missing or is a file. Any other failure throws, so that no tenant
    /// is skipped.
    private static func entries(of path: String) throws(Problem) -> [String] {
        let directory = Glibc.open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard directory >= 0 else {
            let code = errno
            if code == ENOENT || code == ENOTDIR { return [] }
            throw DirectoryPath.refusal("open", path, code)
        }
        defer { close(directory) }
        return try DirectoryPath.names(directory, path)
    }
}
