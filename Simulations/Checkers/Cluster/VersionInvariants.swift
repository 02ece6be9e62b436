import CRDT
import Engine
import Gossip

/// The invariants of an upgrade from the oldest version of this release to the next one.
///
/// The checker knows the installed releases, the operator's requests, and the bytes on disks and links. It has its own
/// parsers for the few layouts that no version may change.
struct VersionInvariants {
    static let old = Frame.protocols.lowerBound, new = old + 1

    /// The clusters in which the operator has asked to finish the upgrade, and has not been refused.
    var finishing: Set<ClusterID?> = []
    /// The time at which all running nodes had reported the upgrade as finished.
    var finishedAt: UInt64?
    /// The links on which the sender has stated that it uses the new version.
    fileprivate var announced: Set<LinkID> = []
    /// For each machine, the last process (`Node.life`) that has done so on any link.
    fileprivate var announcers: [Int: Int] = [:]
}

extension Cluster {
    /// Checks an effect before it is carried out. Call it only in a run that has an `upgrade`.
    func checkVersions(in effect: Effect, _ bytes: [UInt8], of node: Node) {
        switch effect {
        case .requireVersion(let version):
            if version >= VersionInvariants.new { checkFinishWasRequested(node, "its lock file") }
        case .disk(.commit(let data)), .disk(.segment(_, let data)), .disk(.snapshot(_, let data)):
            if statesNewVersion(data) { checkNewFormat(at: node, "a file") }
        case .write(let link, let range):
            do throws(DecodeError) { try checkFrame(Array(bytes[range]), on: link, of: node) } catch {
                fail("the previous release can read a handshake", "node \(node.index): \(error)")
            }
        default: break
        }
    }

    private func checkFrame(_ frame: [UInt8], on link: LinkID, of node: Node) throws(DecodeError) {
        if let stated = try statedVersion(in: frame) {
            if stated.required >= VersionInvariants.new { checkCannotGoBack(node, "a handshake") }
            guard stated.active >= VersionInvariants.new else { return }
            upgrade?.announced.insert(link)
            upgrade?.announcers[node.index] = node.life
            return checkNewFormat(at: node, "a link")
        }
        guard upgrade?.announcers[node.index] == node.life else { return }
        checkNewFormat(at: node, "a link")
        let end = wires[Int(link.rawValue >> 1)].ends[1 - Int(link.rawValue & 1)]
        var detail: String { "node \(node.index) sends a frame of type \(frame[4]) to node \(end.node)" }
        if upgrade?.announced.contains(link) != true { fail("a version precedes its formats on each link", detail) }
        if nodes[end.node].life == end.life, nodes[end.node].hasOldRelease {
            fail("no earlier release receives new formats", detail)
        }
    }

    private func checkFinishWasRequested(_ node: Node, _ place: String) {
        let finishing = upgrade?.finishing ?? []
        // A restored node may bring the version from another generation of the cluster, but must not become a member.
        guard node.isMember ? !finishing.contains(node.clusterID) : finishing.isEmpty else { return }
        fail("only an operator finishes an upgrade", "node \(node.index) has the new version in \(place)")
    }

    private func checkCannotGoBack(_ node: Node, _ place: String) {
        checkFinishWasRequested(node, place)
        guard node.mayRunOldRelease else { return }
        fail("a version is in the lock file before it is anywhere else", "node \(node.index) has it in \(place)")
    }

    private func checkNewFormat(at node: Node, _ place: String) {
        checkCannotGoBack(node, place)
        guard node.isMember else { return }
        for other in nodes where other.isMember && other.clusterID == node.clusterID && other.mayRunOldRelease {
            if removedByOperator.contains(other.replica) { continue }
            fail(
                "new formats are used only when no member can go back",
                "node \(node.index) has them in \(place), but node \(other.index) can run the old release")
        }
    }
}

extension Node {
    fileprivate var hasOldRelease: Bool { versions.upperBound < VersionInvariants.new }

    /// Whether the old release is installed, or would get past the lock file.
    fileprivate var mayRunOldRelease: Bool { hasOldRelease || disk?.requiredVersion ?? .max < VersionInvariants.new }
}

extension Disk {
    /// The version that the synced files state. A backup has only this, and not that of the lock file.
    var statedVersion: UInt8 {
        let isNew = held.values.contains { statesNewVersion(Array($0.bytes.prefix($0.synced))) }
        return isNew ? VersionInvariants.new : VersionInvariants.old
    }
}

/// Whether a file, or a run of its records, has the new version in its preamble or in a `version` record.
private func statesNewVersion(_ bytes: [UInt8]) -> Bool {
    var offset = 0
    if bytes.count >= 16, bytes.starts(with: "HYPHA".utf8) {
        if bytes[8] >= VersionInvariants.new { return true }
        offset = 16
    }
    while offset + Record.headBytes + 2 <= bytes.count {
        let (length, body) = (Record.length(bytes.span.bytes, at: offset), offset + Record.headBytes)
        if length == 0 { break }
        if length == 2, bytes[body] == Record.Kind.version.rawValue, bytes[body + 1] >= VersionInvariants.new {
            return true
        }
        offset = body + length
    }
    return false
}

/// The sender's version in a hello or a `version` frame; nil for any other frame.
private func statedVersion(in frame: [UInt8]) throws(DecodeError) -> ClusterVersion? {
    let (type, bytes) = (Frame.FrameType(rawValue: frame[4]), frame.span.bytes)
    if type == .version { return ClusterVersion(active: frame[5]) }
    guard type == .hello else { return nil }
    var cursor = ByteCursor(bytes)
    _ = try cursor.take(9)  // Checksum, type and magic.
    let (lowest, _) = (try cursor.u8(bytes), try cursor.u8(bytes))
    _ = (try cursor.text(bytes, limit: 256), try cursor.take(24))  // The cluster's name and both ids.
    _ = (try cursor.varint(bytes), try cursor.varint(bytes), try cursor.take(16))  // Incarnation, nonce and cookie.
    guard try cursor.u8(bytes) & 16 != 0 else { return ClusterVersion(active: lowest) }
    // The last fields are the two versions and the release's name, which is empty in a simulation.
    guard frame.last == 0 else { throw .badValue(field: "release") }
    return ClusterVersion(active: frame[frame.count - 3], required: frame[frame.count - 2])
}
