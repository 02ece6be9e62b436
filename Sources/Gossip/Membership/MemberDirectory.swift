import CRDT

/// The attributes of members that are the same at every node and do not depend on their state, such as names and
/// addresses.
///
/// It is separate from `MemberTable` so that copies share their storage. This lets one process simulate ten thousand
/// nodes.
package struct MemberDirectory: Sendable {
    /// The attributes of one member.
    struct Entry: Equatable, Sendable {
        let name: String
        let gossip: Address
        let http: String
        let nonce: UInt64
        let cookie: UInt64
        let extra: [UInt8]
        let release: String
        let protocols: Versions
        let version: ClusterVersion
        let isDurable: Bool

        init(_ member: Member, cookie: UInt64) {
            (name, gossip, http, nonce, self.cookie) = (member.name, member.gossip, member.http, member.nonce, cookie)
            (extra, protocols, isDurable) = (member.extra, member.protocols, member.isDurable)
            (version, release) = (member.version, member.release)
        }
    }

    /// Sorted, so that no behaviour depends on the iteration order of a hash table.
    private(set) var ids: [ReplicaID] = []
    private(set) var entries: [Entry] = []
    private(set) var byAddress: [Address: [ReplicaID]] = [:]
    private(set) var byName: [String: [ReplicaID]] = [:]

    package init() {}

    /// Adds a member that is not listed yet. `cookie` is the secret token that datagrams to it must carry.
    package mutating func add(_ member: Member, cookie: UInt64) {
        let at = position(of: member.replica)
        ids.insert(member.replica, at: at)
        entries.insert(Entry(member, cookie: cookie), at: at)
        list(at)
    }

    mutating func replace(at: Int, with entry: Entry) {
        unlist(at)
        entries[at] = entry
        list(at)
    }

    mutating func remove(at: Int) {
        unlist(at)
        ids.remove(at: at)
        entries.remove(at: at)
    }

    /// The index of a member, or where it would be inserted.
    func position(of replica: ReplicaID) -> Int { ids.partitionPoint { $0 >= replica } }

    private mutating func list(_ at: Int) {
        byAddress[entries[at].gossip, default: []].append(ids[at])
        byName[entries[at].name, default: []].append(ids[at])
    }

    private mutating func unlist(_ at: Int) {
        let (id, entry) = (ids[at], entries[at])
        func others(_ list: [ReplicaID]?) -> [ReplicaID]? { list == [id] ? nil : list?.filter { $0 != id } }
        byAddress[entry.gossip] = others(byAddress[entry.gossip])
        byName[entry.name] = others(byName[entry.name])
    }

    /// Traps if the ids are unsorted or an index has the wrong size (`Cluster.checkInvariants`).
    func checkInvariants() {
        for at in ids.indices.dropFirst() {
            precondition(ids[at - 1] < ids[at], "member \(ids[at]) follows \(ids[at - 1])")
        }
        let addressed = byAddress.values.reduce(0) { $0 + $1.count }
        let named = byName.values.reduce(0) { $0 + $1.count }
        precondition(
            entries.count == ids.count && addressed == ids.count && named == ids.count,
            "\(ids.count) ids, \(entries.count) entries, \(addressed) by address, \(named) by name")
    }
}
