import CLISupport
import Engine
import Glibc
import Gossip

/// The file `keyset` of a data directory or a backup, which has a `WrappedKeyset` for each cluster key of its time.
struct KeysetFile {
    static let name = "keyset"

    private let path: String
    /// Nil if there is no such file.
    let text: String?
    let keysets: [WrappedKeyset]

    init(in directory: String) throws(Problem) {
        let path = "\(directory)/\(Self.name)"
        var text: String?
        if !directory.isEmpty, access(path, F_OK) == 0 {
            // A damaged file may not be valid UTF-8.
            do { text = String(decoding: try readFile(path, enough: 1 << 20), as: UTF8.self) } catch {
                throw Problem("cannot read \(path): \(error)")
            }
        }
        (self.path, self.text, keysets) = (path, text, WrappedKeyset.all(in: text ?? ""))
    }

    private var isDamaged: Bool {
        text.map { keysets.isEmpty || keysets.count != $0.split(whereSeparator: \.isNewline).count } ?? false
    }

    /// Whether the file has keys that these unwrapped secrets lack. The keyset in a file `keys` replaces a damaged one.
    func isLocked(for secrets: Cluster.Secrets?) -> Bool {
        guard text != nil else { return false }
        guard let ring = secrets?.ring else { return true }
        return isDamaged ? ring.dataKeys.isEmpty : !keysets.contains { $0.opened(with: ring) != nil }
    }

    private func contradictedKey(in secrets: Cluster.Secrets?) -> ClusterKey.ID? {
        secrets.flatMap { secrets in keysets.first { $0.contradicts(secrets.ring) }?.keyID }
    }

    /// Throws if the file is locked. A node would otherwise overwrite it, and create another certificate authority.
    ///
    /// Also throws if it was written with another version of one of the keys, unless `trustsKeys` is set: the operator has
    /// then chosen a file `keys` whose keyset replaces this one.
    func requireKey(in secrets: Cluster.Secrets?, trustsKeys: Bool) throws(Problem) {
        if let id = contradictedKey(in: secrets) {
            if trustsKeys { return }
            throw Problem(
                "the key \(id) differs from the key with that id that encrypted \(path); check it for a typing error, and "
                    + "if it is correct, restore with --accept-loss and the file `keys` of any member")
        }
        guard isLocked(for: secrets) else { return }
        let advice = "a saved copy of the file `keys`, or that of any member, with --key-file"
        guard !isDamaged else { throw Problem("\(path) is damaged; pass \(advice)") }
        let ids = keysets.map { "\($0.keyID)" }.joined(separator: " or ")
        throw Problem("\(path) is encrypted with the cluster's key \(ids), which is missing; pass that key, \(advice)")
    }

    func verify(_ report: inout DataReport, _ secrets: Cluster.Secrets?) {
        if isDamaged {
            report.damage.append("\(Self.name) is corrupt; a start or a restore with the file `keys` rewrites it")
        } else if isLocked(for: secrets) || contradictedKey(in: secrets) != nil {
            report.lacksKey = true
        }
    }
}
