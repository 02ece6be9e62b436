import HyphaClient
import JSON
import ModelAPI

/// A model's response in no particular dialect.
///
/// A translated response is decoded into `Delta`s, which build this value, and encoded for the client: as events after
/// each delta, or as one body at the end. So plain and streamed responses share their translation.
struct Completion {
    enum Block {
        case text(String)
        case refusal(String)
        /// Only Anthropic's models sign their reasoning.
        case reasoning(String, signature: String)
        case redactedReasoning(String)
        case toolCall(id: String, name: String, arguments: String)

        /// The parts that deltas extend.
        fileprivate var content: (text: String, signature: String) {
            get {
                switch self {
                case .text(let text), .refusal(let text), .toolCall(_, _, let text): (text, "")
                case .reasoning(let text, let signature): (text, signature)
                case .redactedReasoning: ("", "")
                }
            }
            set {
                switch self {
                case .text: self = .text(newValue.text)
                case .refusal: self = .refusal(newValue.text)
                case .reasoning: self = .reasoning(newValue.text, signature: newValue.signature)
                case .toolCall(let id, let name, _): self = .toolCall(id: id, name: name, arguments: newValue.text)
                case .redactedReasoning: break
                }
            }
        }

        /// The block as Anthropic's API has it, if it is reasoning that can be sent back there.
        var thinkingBlock: JSONValue? {
            switch self {
            case .reasoning(let text, let signature) where !signature.isEmpty:
                ["type": "thinking", "thinking": .string(text), "signature": .string(signature)]
            case .redactedReasoning(let data): ["type": "redacted_thinking", "data": .string(data)]
            default: nil
            }
        }
    }

    enum Delta {
        /// Begins a block that has no text yet, and ends the previous one.
        case begin(Block)
        /// More of the current block's text or arguments.
        case append(String)
        case signature(String)
    }

    enum StopReason { case end, length, toolCalls, refusal }

    var id = "", model = ""
    let createdSeconds: Int
    private(set) var blocks: [Block] = []
    var stopReason = StopReason.end
    var usage = TokenUsage(), reasoningTokens = 0

    init(createdSeconds: Int) { self.createdSeconds = createdSeconds }

    mutating func apply(_ delta: Delta) {
        if case .begin(let block) = delta { return blocks.append(block) }
        guard let last = blocks.indices.last else { return }
        // The text is taken out of its block, so that appending does not copy it.
        var content = exchange(&blocks[last].content, with: ("", ""))
        if case .append(let more) = delta { content.text += more }
        if case .signature(let more) = delta { content.signature += more }
        blocks[last].content = content
    }
}

/// Turns a provider's response, or the events of its stream, into deltas.
protocol CompletionDecoder {
    /// `value` is one event, or a whole response. The completion's blocks are left to the caller.
    mutating func decode(_ value: JSONValue, into completion: inout Completion) throws(AttemptFailure) -> [Completion
        .Delta]
    /// The deltas that were held back until the end.
    mutating func finish() -> [Completion.Delta]
}

/// Writes a completion in the client's dialect.
protocol CompletionEncoder: Sendable {
    mutating func start(_ completion: Completion) -> [UInt8]
    /// The events for a delta that has just been applied.
    mutating func encode(_ delta: Completion.Delta, _ completion: Completion) -> [UInt8]
    /// The events that end the last block.
    mutating func endBlock(_ completion: Completion) -> [UInt8]
    mutating func finish(_ completion: Completion) -> [UInt8]
    func body(_ completion: Completion) -> JSONValue
}

/// Translates one response, plain or streamed.
struct ResponseTranslator {
    private var completion: Completion
    private var decoder: any CompletionDecoder, encoder: any CompletionEncoder
    private var hasStarted = false

    init(from decoder: any CompletionDecoder, to encoder: any CompletionEncoder, createdSeconds: Int) {
        (self.decoder, self.encoder, completion) = (decoder, encoder, Completion(createdSeconds: createdSeconds))
    }

    /// Takes an event or a whole response, and returns the events for the client.
    mutating func translate(_ value: JSONValue) throws(AttemptFailure) -> [UInt8] {
        events(for: try decoder.decode(value, into: &completion))
    }

    /// Returns the last events for the client. Afterwards `body` is complete.
    mutating func finish(usage: TokenUsage) -> [UInt8] {
        completion.usage = usage
        return events(for: decoder.finish()) + encoder.endBlock(completion) + encoder.finish(completion)
    }

    var body: JSONValue { encoder.body(completion) }

    private mutating func events(for deltas: [Completion.Delta]) -> [UInt8] {
        var events = exchange(&hasStarted, with: true) ? [] : encoder.start(completion)
        for delta in deltas {
            if case .begin = delta { events += encoder.endBlock(completion) }
            completion.apply(delta)
            events += encoder.encode(delta, completion)
        }
        return events
    }
}
