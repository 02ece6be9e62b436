import CRDT
import CLISupport
import Commands
import Glibc
import Gossip
import Transport

/// Stores the cluster's keys in the file `keys` of the data directory, which only its owner may read. Backups omit that
/// file.
struct KeyStore {
    private static let heading =
        "# The keys of a Hypha cluster. Keep this file secret: each key gives full access to the cluster.\n"

    /// The data directory; empty for a node in memory, which keeps no keys.
    let directory: String
    private var path: String { "\(directory)/keys" }

    /// The stored keys; nil if there are none, or they cannot be read.
    var secrets: Cluster.Secrets? {
        guard let text = try? ProcessEnvironment.current.readFile(path),
            let (ring, sealing) = try? Self.read(text, path), let first = sealing,
            let library = try? OpenSSL.shared.get()
        else { return nil }
        return Cluster.Secrets(ring, sealing: first, cipher: SystemCipher(library: library))
    }

    /// The keys for reading stored data: all those in `keyFile`, or the stored ones if that is empty, and the one in
    /// `HYPHA_KEY`. Nil if there are none. Nothing is saved.
    func secretsForReading(keyFile: String) throws -> Cluster.Secrets? {
        var ring = KeyRing()
        let file = keyFile.isEmpty ? path : keyFile
        if !keyFile.isEmpty || access(file, F_OK) == 0 {
            ring = try Self.read(ProcessEnvironment.current.text(of: file), file).0
        }
        if let given = try KeySource().key() {
            guard let key = ClusterKey(given) else {
                throw Problem("HYPHA_KEY is not a cluster key: a key starts with hyk1_ and has 53 characters")
            }
            ring.add(key)
        }
        guard let newest = ring.live.first else { return nil }
        return Cluster.Secrets(ring, sealing: newest.id, cipher: SystemCipher(library: try OpenSSL.shared.get()))
    }

    /// The keys for a node with these options: its stored keys and those that were given. A LAN node without any
    /// generates a key (`isNew`) or, if it joins a cluster, asks for that cluster's key.
    func open(_ options: ServeCommand) throws -> (secrets: Cluster.Secrets?, isNew: Bool) {
        var ring = KeyRing()
        var sealing: ClusterKey.ID?
        if !directory.isEmpty, access(path, F_OK) == 0 {
            (ring, sealing) = try Self.read(ProcessEnvironment.current.text(of: path), path)
        }
        var source = KeySource()
        source.keyFile = options.keyFile
        var isNew = false
        let provided = try source.read()
        var given = provided?.key
        if given == nil, ring.live.isEmpty, options.lan {
            if options.join.isEmpty {
                given = ClusterKey(random: SystemCipher.randomBytes(36), createdMs: WallClock.milliseconds()).text
                isNew = true
            } else {
                given = try Keyboard.secret(
                    "cluster key: ",
                    else: ServeCommand.usageError(
                        "the cluster key is missing: provide it in HYPHA_KEY or --key-file; `hypha key show` prints it "
                            + "on a machine of the cluster"))
            }
        }
        if let given {
            guard let key = ClusterKey(given, createdMs: isNew ? WallClock.milliseconds() : 0) else {
                throw ServeCommand.usageError(
                    "invalid cluster key: a key starts with hyk1_ and has 53 characters; `hypha key show` prints it on "
                        + "a machine of the cluster")
            }
            guard ring[key.id]?.isDropped != true else {
                throw ServeCommand.usageError("the key \(key.id) was dropped; `hypha key show` prints the current one")
            }
            if ring[key.id] == nil {
                // The given key is not among the stored ones, which means that the cluster has retired those. Mark them
                // as dropped, or this node would admit evicted members that still have them. They can still decrypt
                // this node's data.
                if let old = ring.live.first {
                    let cipher = SystemCipher(library: try OpenSSL.shared.get())
                    ring = Cluster.Secrets(ring, sealing: old.id, cipher: cipher).ring
                    for old in ring.live { ring.drop(old.id) }
                }
                sealing = key.id
            }
            ring.add(key)
            // A copy of the file `keys` also has the earlier keys, which restored data may need.
            if let provided, let (saved, _) = try? Self.read(provided.text, options.keyFile) { ring.merge(saved) }
            if let id = sealing, ring[id]?.isDropped == true { sealing = key.id }
        }
        guard let newest = ring.live.first else { return (nil, false) }
        let library = try OpenSSL.shared.get()
        var secrets = Cluster.Secrets(ring, sealing: sealing ?? newest.id, cipher: SystemCipher(library: library))
        secrets.isOptional = options.isKeyOptional
        try save(secrets)
        return (secrets, isNew)
    }

    /// Saves the keys for the next start, synchronously.
    func save(_ secrets: Cluster.Secrets) throws(Problem) {
        let text = Self.heading + Self.text(secrets)
        // Skip the write if nothing has changed, so that a node can start on a full disk.
        guard !directory.isEmpty, (try? ProcessEnvironment.current.readFile(path)) != text else { return }
        let temporary = path + ".new"
        unlink(temporary)
        let file = Glibc.open(temporary, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600)
        guard file >= 0 else { throw DirectoryPath.refusal("make", temporary, errno) }
        defer { close(file) }
        guard writeFile(Array(text.utf8), to: file), fsync(file) == 0,
            rename(temporary, path) == 0
        else { throw DirectoryPath.refusal("write", path, errno) }
        let folder = try DirectoryPath.open(directory)
        fsync(folder)
        close(folder)
    }

    /// One line for each key, the active one first; then dropped keys and evicted members.
    private static func text(_ secrets: Cluster.Secrets) -> String {
        let dropped = secrets.ring.keys.filter(\.isDropped)
        return
            (secrets.liveKeys.map { "\($0.text) \($0.createdMs)" }
            + dropped.map { "dropped \($0.id) \($0.createdMs) \(Base64URL.encode($0.content))" }
            + secrets.ring.evictions.map { "evicted \($0.member) \($0.number)" }).map { $0 + "\n" }.joined()
    }

    private static func read(_ text: String, _ path: String) throws(Problem) -> (KeyRing, ClusterKey.ID?) {
        var ring = KeyRing()
        var first: ClusterKey.ID?
        for (number, line) in text.split(separator: "\n", omittingEmptySubsequences: false).enumerated() {
            let words = line.split(separator: " ").map { String($0) }
            guard let word = words.first, !word.hasPrefix("#") else { continue }
            let last = words.last ?? ""
            if let key = ClusterKey(word, createdMs: UInt64(last) ?? 0) {
                ring.add(key)
                first = first ?? key.id
            } else if word == "dropped", words.count >= 3, let id = ClusterKey.ID(words[1]) {
                // Keep the dropped key's content, so that data encrypted with it stays readable.
                let content = words.count > 3 ? try? Base64URL.decode(Array(words[3].utf8).span.bytes) : nil
                ring.addDropped(id, content: content ?? [], createdMs: UInt64(words[2]) ?? 0)
            } else if word == "evicted", words.count == 3, let member = UInt64(words[1], radix: 16),
                let order = UInt64(last)
            {
                ring.evict(ReplicaID(member), number: order)
            } else {
                throw Problem(
                    "\(path):\(number + 1): invalid key; restore the file, or provide the key again with HYPHA_KEY")
            }
        }
        return (ring, first)
    }
}

extension Cluster.Secrets {
    /// The keys that were not dropped, starting with the one that is used for encryption.
    var liveKeys: [ClusterKey] { ring.live.filter { $0.id == sealing } + ring.live.filter { $0.id != sealing } }
}
