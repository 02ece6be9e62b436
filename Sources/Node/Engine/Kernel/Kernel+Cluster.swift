import CRDT
import Gossip
import JSON

extension Kernel {
    /// Carries out the cluster layer's effects up to the first that concerns a part. That one and all later ones wait for
    /// `flushCluster`, so a part that sends or writes is never re-entered.
    @inline(__always) mutating func forward(_ reaction: inout Reaction) {
        var count = 0
        while count < clusterEffects.count, carryOut(clusterEffects[count], &reaction) { count += 1 }
        if count > 0 { clusterEffects.removeFirst(count) }
    }

    /// Returns false for an effect that concerns a part.
    mutating func carryOut(_ effect: Cluster.Effect, _ reaction: inout Reaction) -> Bool {
        switch effect {
        case .datagram(let to, let range): reaction.effects.append(.datagram(to: to, range))
        case .dial(let address): reaction.effects.append(.dial(address))
        case .resolveSeeds: reaction.effects.append(.resolveSeeds)
        case .write(let link, let range): reaction.effects.append(.write(link, range))
        case .hangUp(let link, let flush): reaction.effects.append(.hangUp(link, flush: flush))
        case .keys(let secrets):
            settings.secrets = secrets
            recordSeal?.use(secrets)
            reaction.effects.append(.keys(secrets))
            notifications.occurrences.append(.keysChanged)
        case .version(let version): storeVersion(version, &reaction)
        case .wake(let at): wakes.cluster = at
        case .log(let severity, let text): reaction.effects.append(.log(severity, text))
        case .clockCorrected: notifications.occurrences.append(.clockCorrected)
        default: return false
        }
        return true
    }

    mutating func close(_ link: LinkID, _ reaction: inout Reaction) {
        cluster.handle(.linkClosed(link), RawSpan(), now: reaction.now, into: &clusterEffects, &reaction.bytes)
        reaction.effects.append(.hangUp(link, flush: false))
    }

    package mutating func adopt(version: ClusterVersion, _ reaction: inout Reaction) {
        cluster.adopt(version, now: reaction.now, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Puts a new version on the disk ahead of all data in its formats.
    mutating func storeVersion(_ version: ClusterVersion, _ reaction: inout Reaction) {
        if version.required > settings.version.required { reaction.effects.append(.requireVersion(version.required)) }
        if version.active > settings.version.active { wal?.note(.version) { $0.append(version.active) } }
        settings.version = version
        note(.upgraded)
    }

    /// Sends a frame to all linked peers.
    mutating func broadcast(_ type: Frame.FrameType, _ body: [UInt8], _ reaction: inout Reaction) {
        cluster.pushBurst(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        cluster.broadcast(type, body, into: &clusterEffects, &reaction.bytes)
        forward(&reaction)
    }

    /// Sends a frame to a peer. Returns false if there is no link to it.
    @discardableResult
    package mutating func send(
        _ type: Frame.FrameType, to peer: ReplicaID, _ reaction: inout Reaction, _ body: (inout [UInt8]) -> Void
    ) -> Bool {
        cluster.pushBurst(now: reaction.now, into: &clusterEffects, &reaction.bytes)
        let isSent = cluster.send(type, to: peer, into: &clusterEffects, &reaction.bytes, body)
        forward(&reaction)
        return isSent
    }

    /// Closes the link to a peer that sent something malformed.
    package mutating func closeLink(to peer: ReplicaID, _ why: String, _ reaction: inout Reaction) {
        guard let link = cluster.mesh.link(to: peer) else { return }
        reaction.log(.warning, "link \(link.rawValue): \(why); closing the link")
        close(link, &reaction)
    }
}
