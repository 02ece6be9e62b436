import CRDT

extension Replication {
    /// Traps if the links contradict the logs or each other (`Cluster.checkInvariants`).
    func checkInvariants() {
        log.checkInvariants()
        reorderBuffer.checkInvariants(slotCount: log.slotCount)
        precondition(
            openRequests >= (hasWrittenInRequest ? 1 : 0),
            "\(openRequests) open requests, hasWrittenInRequest is \(hasWrittenInRequest)")
        precondition(received.isEmpty, "\(received.count) received entries are left from the last frame")
        if case .entries(let id, _) = incoming {
            precondition(index(of: id) != nil, "a repair arrives over the closed link \(id.rawValue)")
        }
        let (head, slotCount) = (log.head(of: log.mine), log.slotCount)
        var snapshots = 0
        for i in links.indices {
            let (id, asked) = (links[i].id.rawValue, links[i].toConfirm.entries.count)
            precondition(i == 0 || links[i - 1].id < links[i].id, "link \(id) follows link \(links[i - 1].id.rawValue)")
            precondition(links[i].pushed <= head, "link \(id) has pushed entry \(links[i].pushed), the head is \(head)")
            precondition(
                asked <= (hasConfirmRequests ? Self.maximumConfirmLogs : 0),
                "link \(id) wants reports about \(asked) logs, hasConfirmRequests is \(hasConfirmRequests)")
            precondition(lastReported[links[i].peer] == nil, "\(links[i].peer) has link \(id) and a last report")
            switch links[i].phase {
            case .streaming, .awaitingSnapshot: break
            case .repairing(let next):
                precondition(next.count <= slotCount, "link \(id) repairs \(next.count) of \(slotCount) slots")
            case .snapshotting: snapshots += 1
            }
        }
        precondition(snapshots <= OutgoingSnapshot.maximum, "\(snapshots) snapshots are sent at once")
    }
}
