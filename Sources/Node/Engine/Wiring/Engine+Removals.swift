import CRDT
import Gossip
import JSON

/// Writes the removals of members, and their vetoes.
extension Engine {
    /// Removes a dead member from the roster, by its name or id. With `force` and without a majority, the name or id of
    /// a running successor means the member that it has replaced. Returns the name of that successor, which stays.
    package mutating func remove(
        member name: String, force: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> String? {
        if let successor = try removalState.beginRemoval(of: name, force: force, &kernel, &reaction) {
            return successor
        }
        let member = try removalState.deadMember(named: name, kernel)
        // Gossip cannot be taken back, so a removal that may be cancelled leaves the member table alone.
        guard try !removeFromRoster(member, force: force, &reaction).isForced else { return nil }
        receive(.remove(member.replica), RawSpan(), &reaction)
        return nil
    }

    /// Replaces all keys by one that is made of these random bytes, and returns it. The keyset is replaced too, and all
    /// tokens end except the kept ones.
    package mutating func revokeKeys(
        random: [UInt8], evicting name: String?, keeping tokens: Set<String>, force: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> ClusterKey {
        let evicted = try KeyCommands.checkRevocation(evicting: name, force: force, removalState, &kernel)
        KeyCommands.createKeysetIfNeeded(&kernel, &reaction)
        let hasMajority = kernel.majority.isHere
        // Remove the member first, so that it receives the entry and learns the reason before its link closes.
        if let member = removalState.listedMembers(kernel).first(where: { $0.replica == evicted }) {
            try removeFromRoster(member, force: force, &reaction)
        }
        return KeyCommands.replaceKeys(
            random: random, evicting: evicted, keeping: tokens, hasMajority: hasMajority, &kernel, &reaction)
    }

    /// Removes the members that a removed node ran in this tenant.
    package mutating func removeMembers(of node: RemovedNode, _ reaction: inout Reaction) {
        for member in removalState.members(of: node, kernel) {
            do throws(NodeError) {
                try kernel.checkWritable()
                _ = try write(removalOf: member, isForced: node.isForced, &reaction)
            } catch {
                reaction.log(.error, "\(member.name) stays on the roster of this tenant: \(error.message)")
            }
        }
    }

    /// Vetoes the forced removals that a running majority has not agreed to.
    mutating func vetoRemovals(_ reaction: inout Reaction) {
        for removal in removalState.dueVetoes(&kernel) {
            let veto = DocumentMap.Change.set(
                field: removal.vetoField, value: JSONValue.string(kernel.settings.name).encoded())
            // After a failure, the removal stays opposed, and the next call tries again.
            guard (try? putOrCreate(RemovalState.document, [veto], &reaction)) != nil else { return }
            let name =
                removalState.listedMembers(kernel).first { $0.replica == removal.member }?.name
                ?? removal.member.description
            reaction.log(
                .warning, "the forced removal of \(name) is cancelled, because a majority was not asked and is running")
        }
    }

    /// Writes an entry that removes a node from the roster at all nodes, and in all tenants. Throws 409 if this node
    /// has no majority, unless `force` is set.
    @discardableResult
    private mutating func removeFromRoster(
        _ member: Member, force: Bool, _ reaction: inout Reaction
    ) throws(NodeError) -> Removal {
        try removalState.checkMayRemove(member.name, force: force, kernel)
        let wasOnRoster = kernel.cluster.roster.contains(member.replica)
        let removal = try write(removalOf: member, isForced: !kernel.majority.isHere, &reaction)
        reaction.effects.append(
            .removed(
                RemovedNode(
                    name: member.name, address: member.gossip, wasOnRoster: wasOnRoster, isForced: removal.isForced)))
        return removal
    }

    private mutating func write(removalOf member: Member, isForced: Bool, _ reaction: inout Reaction) throws(NodeError)
        -> Removal
    {
        let new = removalState.removal(of: member, isForced: isForced, kernel)
        try putOrCreate(RemovalState.document, [.set(field: new.field, value: new.json.encoded())], &reaction)
        return new
    }
}
