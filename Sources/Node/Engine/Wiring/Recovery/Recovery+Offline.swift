import CRDT
import Gossip
import JSON

extension Recovery {
    /// Reads a directory for inspection, without changing it or starting a node.
    static func offline(
        _ directory: inout some DataDirectory, _ secrets: Cluster.Secrets?, containers: [DocumentKind] = []
    ) throws(StoreError) -> Recovery {
        var (cluster, version) = ("", StoredVersion(supported: Frame.protocols))
        for file in try directory.files() where file.kind == .segment {
            let size = try directory.size(of: file)
            if let head = try head(of: file, size, &directory, &version) { cluster = head.cluster }
        }
        // The log evicts nothing unless a service requests it, whatever the size limit of the directory's node was.
        let declarations = Declarations(containerKinds: containers, evictsBlocks: true)
        var opening = DataOpening(freshReplica: ReplicaID(1))
        opening.acceptsLoss = true
        var settings = NodeSettings(
            name: "", replica: ReplicaID(1), advertise: Address(ipv4: 0, port: 0), cluster: cluster)
        settings.secrets = secrets
        var recovery = try Recovery(
            settings, declarations, &directory, opening, wallMs: 0, now: Instant(microseconds: 0),
            rng: SeededRandom(seed: (0, 0, 0, 0)))
        try recovery.read(&directory) { _, _ in }
        return recovery
    }
}
