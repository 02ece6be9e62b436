import CLISupport
import HyphaClient
import JSON
import ModelAPI

/// The most output that a request allows, in the reading of the most generous server.
///
/// Servers have length fields of their own, read numbers from strings, and take 0 or -1 for "no limit". A request
/// counts as limited only if it has its dialect's field, and no length field that lifts the limit.
struct RequestedLength: Sendable {
    private static let highest = 100_000_000

    /// The limit for each choice; nil if some server would see none.
    private(set) var limit: Int?
    /// The highest number in any length field, plus a budget for thinking that does not fit into it.
    private(set) var longest = 0
    private(set) var choices = 1

    init() {}

    init(of request: JSONValue, at endpoint: ModelEndpoint) throws(AttemptFailure) {
        guard endpoint.generatesText else { return }
        let own = endpoint == .chat ? ["max_tokens", "max_completion_tokens"] : [endpoint.lengthField]
        var (hasOwn, isLifted) = (false, false)
        let fields = VendorJSON.lengthFields.map { ($0, request[$0]) }
        // LiteLLM lets `extra_body` override the request's own fields.
        let extra =
            request["extra_body"].map { body in VendorJSON.lengthFields.map { ("extra_body.\($0)", body[$0]) } } ?? []
        for (key, value) in fields + extra + [("options.num_predict", request["options"]?["num_predict"])] {
            guard let number = try Self.number(value, key) else { continue }
            (longest, hasOwn, isLifted) = (max(longest, number), hasOwn || own.contains(key), isLifted || number == 0)
        }
        if extra.contains(where: { $0.1 == .null }) { isLifted = true }
        limit = hasOwn && !isLifted ? longest : nil
        // A proxy may raise the limit to make room. Anthropic allows such a budget for interleaved thinking.
        if let thinking = try Self.number(request["thinking"]?["budget_tokens"], "thinking.budget_tokens"),
            thinking >= longest
        {
            longest += thinking
        }
        for key in VendorJSON.choiceFields {
            for value in [request[key], request["extra_body"]?[key]] {
                choices = max(choices, try Self.number(value, key) ?? 1)
            }
        }
        // A list of prompts is completed one by one.
        if endpoint == .completions { choices *= max(1, request["prompt"]?.elements?.count { $0.double == nil } ?? 1) }
        guard choices <= GatewayFrame.Estimate.maximumChoices else {
            throw AttemptFailure(
                .invalid, "n: expected at most \(GatewayFrame.Estimate.maximumChoices) completions in one request")
        }
    }

    private static func number(_ value: JSONValue?, _ key: String) throws(AttemptFailure) -> Int? {
        guard let value, value != .null else { return nil }
        // A server with 32-bit integers may read a very low number as a high one.
        guard let number = value.double ?? value.string.flatMap({ Int($0) }).map({ Double($0) }),
            number >= -Double(highest)
        else { throw AttemptFailure(.invalid, "\(key): expected an integer, found \(value.phrase)") }
        return number < 1 ? 0 : number.rounded(.up).whole(in: 1...highest)
    }

    /// The fields that make every server stop at `cap`. `field` is the one to add if it is missing.
    static func capping(_ request: JSONValue, at cap: Int, with field: String) -> [String: JSONValue] {
        func lowered(_ value: JSONValue?) -> JSONValue {
            .number((try? number(value, "")).flatMap { $0 > 0 ? min($0, cap) : nil } ?? cap)
        }
        var changes: [String: JSONValue] = [:]
        for key in VendorJSON.lengthFields where key == field || request[key] ?? .null != .null {
            changes[key] = lowered(request[key])
        }
        if let options = request["options"], let value = options["num_predict"] {
            changes["options"] = options.setting(["num_predict": nil, "num_predict": lowered(value)])
        }
        for key in VendorJSON.lengthFields {
            guard let extra = changes["extra_body"] ?? request["extra_body"], let value = extra[key] else { continue }
            changes["extra_body"] = extra.setting([key: nil, key: lowered(value)])
        }
        return changes
    }

    /// Returns `thinking` with a budget that fits into `cap`; nil if it fits already. Anthropic requires a budget of at
    /// least 1,024 tokens and below the length limit, and a proxy may raise the limit to make room.
    static func fitting(thinking: JSONValue?, into cap: Int) -> JSONValue? {
        guard let thinking, let budget = try? number(thinking["budget_tokens"], ""), budget >= cap else { return nil }
        guard cap > 1_024 else { return ["type": "disabled"] }
        return thinking.setting(["budget_tokens": nil, "budget_tokens": .number(max(1_024, cap * 3 / 4))])
    }
}

extension ModelEndpoint {
    var lengthField: String { self == .responses ? "max_output_tokens" : "max_tokens" }
}
