import Engine
import JSON

extension Execution {
    /// The events that can still end a wait. An event counts even if it arrives before its step begins, so this
    /// includes the steps that have not begun.
    var awaitedEvents: Set<AwaitedEvent> {
        guard end == nil else { return [] }
        let fuel = Fuel()
        func text(_ template: Template, _ part: Part?, of step: Int) -> AwaitedEvent.Text {
            let isKnown =
                part != nil
                || template.names.allSatisfy { name in
                    name == "input" || name == "execution" || workflow.numbers[name].map { steps[$0].isOver } == true
                }
            if isKnown,
                let value = try? template.render(
                    in: scope(part ?? Part(name: "", step: step), fuel), limit: 2 * Name.maximumBytes)
            {
                return .exactly(Name(value.plain))
            }
            if case .text(let pieces) = template, case .plain(let prefix) = pieces[0] { return .prefixed(prefix) }
            return .prefixed("")
        }
        var all: Set<AwaitedEvent> = []
        func add(_ work: Step.Work, _ part: Part?, of step: Int) {
            if case .event(let topic, let correlation, _) = work {
                all.insert(
                    AwaitedEvent(
                        topic: text(topic, part, of: step).asTopic,
                        correlation: correlation.map { text($0, part, of: step) }))
            } else if case .request = work, let part, let claim = task(part.name)?.claimed {
                let asked = correlation(part, attempt: claim.attempt, namesBasis: claim.namesBasis)
                all.insert(AwaitedEvent(topic: .exactly(Executions.answerTopic), correlation: .exactly(asked)))
            }
        }
        for part in openParts.values { add(work(part), part, of: part.step) }
        for (at, view) in steps.enumerated() where !view.isOver {
            let step = workflow.steps[at]
            // The elements beyond `max_parallel` are not open yet.
            let hasLaterParts = !view.hasBegun || windows[at]?.pending.isEmpty == false
            // A merge may overrule the reversal, and the step then continues.
            if hasLaterParts || reversal != nil { add(step.work, nil, of: at) }
        }
        return all
    }

    /// The end of the `within_ms` of an approval or a wait; nil if it has none, or has not begun.
    func waitDeadlineMs(_ part: String) -> UInt64? { decision(part).flatMap { $0.untilMs > 0 ? $0.untilMs : nil } }

    /// The correlation id of a request event: the task's id, and the number of any attempt after the first.
    /// The basis follows if the sender knew of a request on another basis, so that the response to that does not count.
    func correlation(_ part: Part, attempt: Int, namesBasis: Bool) -> Name {
        var text = "\(id):\(part.name)\(attempt > 1 ? ":\(attempt)" : "")"
        if namesBasis { text += ":\(basis(part).text)" }
        return Name(text)
    }

    /// The `EventKey.digest` of each event that has ended a wait. Each ends only one.
    var consumedEvents: Set<UUID> {
        Set(
            results.keys.compactMap { name in
                guard let part = part(name), case .event = work(part) else { return nil }
                return result(name)?.value.eventDigest
            })
    }

    /// The number of parts that wait for an event, have done so, or are known to do so later.
    var waitCount: Int {
        steps.indices.reduce(0) {
            if case .event = workflow.steps[$1].work {
                $0 + (steps[$1].items?.count ?? (workflow.steps[$1].forEach == nil ? 1 : Workflow.maximumParts))
            } else {
                $0
            }
        }
    }

    /// Whether an approval has had another question than its current one, as after a merge.
    func hasAskedAnother(in part: String) -> Bool {
        ((decisions[part] ?? []) + (voidDecisions[part] ?? [])).contains {
            $0.isAskedAgain || $0.question != nil && $0.question != questions[part]
        }
    }
}

extension JSONValue {
    /// The `EventKey.digest` of a bus event.
    var eventDigest: UUID? {
        self["id"]?.string.flatMap { UUID($0) }.map { EventKey($0, .bus, Name(self["topic"]?.string ?? "")).digest }
    }
}
