import CRDT
import Engine
import Gossip
import NodeCore

/// What agents do among each other, and what becomes of it.
extension Cluster {
    /// From now on the agents meet, talk, take turns and work.
    func startSociety() {
        // A shrunk world may have nobody in it.
        guard options.isSocial, !crowd.agents.isEmpty else { return }
        for (i, what) in Society.founding.enumerated() { agenda.add(.social(what), at: now + UInt64(i + 1) * 100_000) }
        agenda.add(.social(nil), at: now + 2_000_000)
        startWorkers()
    }

    /// One of them does something: what the world begins with, or what comes to its mind.
    func socialize(_ founding: SocialAct.What?) {
        guard crowd.isActive else { return }
        if founding == nil {
            agenda.add(.social(nil), at: now + 20_000 + UInt64(society.roll(300_000)))
        }
        if let broken = isHalfABatch(nodes[society.roll(nodes.count)]) { return fail(broken.promise, broken.detail) }
        if founding == nil {
            if let broken = nodes.lazy.compactMap({ self.isMoneyMade($0) }).first {
                return fail(broken.promise, broken.detail)
            }
            if let deal = society.nextDeal() {
                begin(.social(society.add(deal)), agent: 0, at: Int(now / 1_000) % nodes.count, level: nil)
            }
        }
        let what = founding ?? society.next()
        let place = society.add(what)
        tally.add(.socialActs)
        // What the world begins with is known at the first node, so that the second act can follow the first.
        let home = founding == nil ? society.roll(nodes.count) : 0
        var level: AckLevel?
        // Whoever waits in vain for others to confirm what it took would not know what that was.
        if case .take = what { level = .local }
        begin(.social(place), agent: 0, at: home, level: level)
        // At two nodes at once, now and then: perhaps on two sides.
        if founding == nil, nodes.count > 1, society.roll(8) == 0,
            SocialAct(what: what).isRepeatable && idsAreIdempotent || level != nil
        {
            let elsewhere = (home + 1 + society.roll(nodes.count - 1)) % nodes.count
            begin(.social(place), agent: 0, at: elsewhere, level: level)
        }
    }

    /// The weather is over and all are equal. The agents go on for a while, and now everything must go well.
    func goOnInPeace() throws(Violation) {
        guard options.isSocial, !crowd.agents.isEmpty else { return }
        try takenMailStaysTaken()
        crowd.isActive = true
        agenda.add(.social(nil), at: now + 1_000)
        startWorkers()
        // Whoever was called dead a moment ago may still be trusted with nothing.
        try run(milliseconds: 1_000)
        peaceSince = now
        try run(milliseconds: 3_000)
        try eventually("somebody is done with every event that consumers share", withinMs: 60_000) {
            $0.undoneWork(before: $0.peaceSince + 3_000_000)
        }
        stopCrowd()
        try becomesWhole(trustMs: 1_000, eventsMs: 10_000)
    }

    /// The node that holds a confirmed write: the one that answered, or the coordinator if its decision has not arrived there.
    private func holder(of answer: Answer, _ number: Int) -> Acknowledgement {
        let call = crowd.calls[number]
        guard let read = nodes[call.node].core?.engine.cluster.log.vector,
            let unread = answer.clock?.missing(from: read).entries.first,
            let coordinator = nodes.first(where: { $0.logs.contains { unread.matches(ReplicaID($0)) } })
        else { return call.acknowledgement(nodes.count) }
        return Acknowledgement(node: coordinator.index, history: coordinator.history, at: call.askedAt)
    }

    /// A node has answered; the agents hear of it a little later.
    func decided(_ place: Int, _ answer: Answer, _ stamp: HybridTimestamp?, _ number: Int) {
        let call = crowd.calls[number]
        society.answered(place, answer.status, stamp, at: now, by: holder(of: answer, number))
        switch answer.status {
        case 200..<300:
            tally.add(.socialYes)
            let json = (try? JSONReader.parse(answer.body)) ?? .null
            do throws(Violation) {
                switch society.acts[place].what {
                case .claim(let task, let agent): try claimed(task, by: agent, json, call)
                case .ask(let chat, _): try asked(chat, json, at: nodes[call.node])
                case .take(let agent, let most): try took(json, by: agent, most: most, number)
                case .send(_, let agent?, let id, _):
                    noteAccepted(.init(id: id, agent: agent), call)
                    guard society.roll(3) == 0 else { break }
                    // The receiver looks at once where it was sent.
                    let place = society.add(.take(agent, most: 1_000))
                    begin(.social(place), agent: 0, at: call.node, level: .local)
                default: break
                }
            } catch { fail(error.promise, error.detail) }
        // Not a member, not its turn, not here, already done: each says why.
        case 403, 404, 409:
            tally.add(.socialNo)
            guard let message = (try? JSONReader.parse(answer.body))?["message"]?.text, message.utf8.count > 20 else {
                return fail("a refusal says why", String(decoding: answer.body, as: UTF8.self))
            }
        case 503, 504, 507: break
        default:
            fail(
                "a social act is done or refused with reason",
                "\(answer.status) for \(society.acts[place].what): \(String(decoding: answer.body, as: UTF8.self))")
        }
    }
}
