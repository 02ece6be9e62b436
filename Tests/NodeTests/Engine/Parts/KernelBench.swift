import CRDT

@testable import Engine
@testable import Gossip
@testable import JSON

/// A kernel without an engine, on which a test runs one part.
final class KernelBench {
    static let startMs: UInt64 = 1_800_000_000_000
    static let peer = ReplicaID(2)

    var kernel: Kernel
    var now = Instant(milliseconds: 1_000)
    /// The output of the last step.
    private(set) var output = Effects()

    init(_ configure: (inout NodeSettings) -> Void = { _ in }) {
        var settings = NodeSettings(
            name: "n", replica: ReplicaID(1), advertise: Address(ipv4: 0x7f00_0001, port: 7_946))
        configure(&settings)
        kernel = Kernel(settings, Declarations(), wallMs: Self.startMs, now: now, rng: SeededRandom(seed: 1))
        kernel.currentRequest.caller = .node
    }

    func pass(milliseconds: UInt64) { now = now.advanced(milliseconds: milliseconds) }

    @discardableResult
    func step<Result>(_ work: (inout Kernel, inout Reaction) throws -> Result) rethrows -> Result {
        output = Effects()
        var reaction = Reaction(now: now, taking: &output)
        let result = try work(&kernel, &reaction)
        reaction.finish(into: &output)
        return result
    }

    /// The error that a step throws.
    func refusal(_ work: (inout Kernel, inout Reaction) throws -> Void) -> NodeError? {
        do { try step(work) } catch { return error as? NodeError }
        return nil
    }

    /// Writes and applies a put.
    func put(_ document: String, _ changes: [DocumentMap.Change]) throws {
        try step { kernel, reaction in
            var body: [UInt8] = []
            DocumentMap.encode(document, changes, into: &body)
            let stamp = kernel.nextStamp(now: reaction.now)
            _ = kernel.write(.put, time: stamp.time, body: body.span.bytes, by: nil, &reaction)
            kernel.index.skip()
            try kernel.documents.apply(body.span.bytes, at: stamp)
        }
    }

    /// Writes and indexes a bus event, and returns its position.
    @discardableResult
    func post(topic: String) throws -> Int {
        let request = Array(#"{"topic":"\#(topic)","type":"t","source":"ada","data":{}}"#.utf8)
        var (intake, quotas) = (EventIntake(), QuotaState())
        return try step { kernel, reaction in
            let bytes = request.span.bytes
            let draft = try intake.busDraft(BusFields(bytes, isStored: true), bytes, kernel)
            let (view, stamp) = intake.render(
                draft, bytes, id: kernel.newID(), patterns: [], Learning(SignalState(decay: 0.95)), &quotas, &kernel,
                reaction)
            let json = kernel.scratch
            let position = kernel.write(.busEvent, time: stamp.time, body: json.span.bytes, by: nil, &reaction)
            let record = kernel.cluster.log.record(at: position)
            kernel.index.append(view, json.span.bytes, jsonOffset: Int(record.length) - json.count, record)
            return position
        }
    }

    func event(at position: Int) -> [UInt8] { kernel.readEvent(at: position) { $0.array } }

    func isIn(_ mode: NodeMode) -> Bool { kernel.isIn(mode) }

    var counters: NodeCounters { kernel.counters }
}
