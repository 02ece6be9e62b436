import CRDT
import Deciding
import Engine
import JSON

/// A new execution that takes over what another one has: to go on after a mistake, or to see what would have been.
extension Workflows {
    mutating func fork(
        _ id: String, _ call: Call, _ body: RequestBody, _ engine: inout Engine, _ reaction: inout Reaction
    ) throws(NodeError) {
        let old = try execution(id, for: engine.caller, engine)
        try engine.check(.write, .task, old.terms.workflow)
        let steps = old.workflow.steps
        let from = try body.requiredText("from")
        guard let first = steps.firstIndex(where: { $0.id == from }) else {
            throw .invalid(field: "from", "execution \(id.shown) has no step \(from.shown)")
        }
        // What follows from that step is done anew.
        var isNew = steps.indices.map { $0 == first }
        for at in old.workflow.order where steps[at].dependsOn.contains(where: { isNew[$0] }) { isNew[at] = true }
        var terms = ExecutionTerms(
            workflow: old.terms.workflow, version: old.terms.version, input: body["input"] ?? old.terms.input,
            by: call.caller.agent ?? call.caller.subject ?? "")
        (terms.definition, terms.forkOf) = (old.terms.definition, id)
        var results: [(part: String, result: PartResult)] = []
        for part in old.results.keys.sorted() {
            guard let known = old.part(part), !known.isUndo, !isNew[known.step], let result = old.result(part) else {
                continue
            }
            results.append((part, result))
        }
        if let given = body["outputs"] {
            guard case .object(let members) = given else {
                throw .invalid(field: "outputs", "expected an object: {step: output}")
            }
            for (step, value) in members {
                guard steps.contains(where: { $0.id == step }) else {
                    throw .invalid(field: "outputs", "execution \(id.shown) has no step \(step.shown)")
                }
                results.removeAll { $0.part == step }
                let token = old.claim(step)?.token ?? FencingToken.next(after: nil, by: engine.replica)
                results.append((step, PartResult(node: engine.replica, token: token, agent: terms.by, value: value)))
            }
        }
        let new = engine.newID().text
        try begin(new, terms, &engine, &reaction)
        let stamp = try engine.put(
            DocumentKind.execution.name(new),
            results.map { part, result in
                // The tokens were counted when they were used.
                var free = result
                free.usage = .null
                return .set(field: "\(ExecutionField.result)\(engine.replica)/\(part)", value: free.json.encoded())
            }, &reaction)
        reaction.reply(
            call.id, Reply(status: 201, stamp: stamp), view(of: try execution(new, for: engine.caller, engine), engine))
    }
}
