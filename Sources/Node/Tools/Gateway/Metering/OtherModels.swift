import CLISupport
import JSON
import ModelAPI

/// The models that a request names beside `model`, such as an advisor, a fallback or a tool's image model.
///
/// Vendors keep adding such fields, so this knows none of them. It takes every field whose name says that it chooses
/// models, at any depth. It skips only the caller's own data: schemas, metadata, and the conversation except for the tools
/// that this defines. The node checks the grants for these models, and budgets reserve their tokens.
struct OtherModels: Sendable {
    private enum Place {
        case settings, tool, conversation
    }

    private struct Use: Sendable {
        let model: Name
        /// Whether it runs once for each call of a hosted tool. Otherwise it may repeat the whole request.
        let isTool: Bool
        /// The length limit that the request states beside the model.
        let length: Int?
    }

    private static let conversationFields: Set = ["messages", "input", "system", "instructions"]
    private static let toolFields: Set = ["tools", "tool"]
    /// The fields whose keys the caller chooses.
    private static let dataFields: Set = [
        "input_examples", "arguments", "input", "metadata", "client_metadata", "variables", "headers",
        "filters", "guided_json", "structured_outputs", "format", "response_format", "chat_template_kwargs",
    ]

    private var own: Name = ""
    private var uses: [Use] = []

    /// Without the route's own model.
    var names: [Name] { Set(uses.map(\.model)).subtracting([own]).sorted() }

    init() {}

    /// - Throws: 400 if the request leaves the choice of a model to the provider, or names too many.
    init(in request: JSONValue, beside own: Name) throws(NodeError) {
        self.own = own
        guard case .object(let fields) = request else { return }
        for (key, value) in fields where key != "model" && (key != "models" || value != [.name(own)]) {
            if Self.conversationFields.contains(key) {
                try search(value, in: .conversation)
            } else {
                try read(key, value, of: .null, in: .settings)
            }
        }
    }

    private mutating func search(_ value: JSONValue, in place: Place) throws(NodeError) {
        for element in value.elements ?? [] { try search(element, in: place) }
        guard case .object(let fields) = value else { return }
        for (key, field) in fields { try read(key, field, of: value, in: place) }
    }

    private mutating func read(_ key: String, _ value: JSONValue, of object: JSONValue, in place: Place)
        throws(NodeError)
    {
        if place == .conversation, value.string != nil { return }
        let name = VendorJSON.folded(key)
        // The parameters of a function are its schema, and those of a hosted tool are its settings.
        let isSchema =
            name.hasSuffix("schema")
            || name == "parameters" && [nil, "function", "tool_search"].contains(object["type"]?.string)
        guard !Self.dataFields.contains(name), !isSchema else { return }
        guard place != .conversation, VendorJSON.choosesModels(name) else {
            return try search(value, in: Self.toolFields.contains(name) ? .tool : place)
        }
        guard !name.hasSuffix("fallbacks") || value.string == nil else {
            throw .invalid(
                field: key.shown, "grants and budgets cannot cover models that the provider chooses; list them")
        }
        // A string in a field such as `fallback_credit_token` is no model.
        guard value.string == nil || !name.contains("fallback_") || name.contains("model") else { return }
        try add(value, of: object, in: place)
    }

    /// Adds a name, a list of names, a map to names, or objects that have a field for one.
    private mutating func add(_ value: JSONValue, of object: JSONValue, in place: Place) throws(NodeError) {
        switch value {
        case .null, .bool, .number: break
        case .array(let elements): for element in elements { try add(element, of: object, in: place) }
        case .object(let fields) where fields.contains(where: { VendorJSON.choosesModels($0.key) }):
            try search(value, in: place)
        case .object(let fields): for (_, field) in fields { try add(field, of: .null, in: place) }
        case .string(let name):
            let most = GatewayFrame.Estimate.maximumOtherModels
            guard RequestedModel.nameBytes.contains(name.utf8.count), uses.count < most else {
                throw .invalid("a request may name at most \(most) further models, each with 1 to 256 bytes")
            }
            let lengths = VendorJSON.lengthFields.compactMap { object[$0]?.double?.whole(in: 0...100_000_000) }
            uses.append(Use(model: Name(name), isTool: place == .tool, length: lengths.filter { $0 > 0 }.max()))
        }
    }

    /// The most that these models may use if the route's model may use `own`.
    func mostTokens(beside own: TokenUsage, toolCalls: Int, longestOutput: Int, contextTokens: Int) -> TokenUsage {
        uses.reduce(TokenUsage()) { sum, use in
            let (runs, length) = use.isTool ? (toolCalls, use.length ?? longestOutput) : (1, use.length ?? 0)
            let input = use.isTool ? min(contextTokens, own.total) : own.promptTokens
            let output = use.isTool ? length : max(length, own.completionTokens)
            return sum.combined(with: TokenUsage(promptTokens: runs * input, completionTokens: runs * output), by: +)
        }
    }

    /// Sums up the parts of a response's usage by model. A provider may resolve an alias, so the most similar name counts.
    func usage(in parts: [(model: String?, tokens: TokenUsage)]) -> [Name: TokenUsage] {
        var sums: [Name: TokenUsage] = [:]
        let candidates = [own] + names
        for case (let reported?, let tokens) in parts {
            func similarity(_ name: Name) -> (Int, Int) {
                (zip(name.text.utf8, reported.utf8).prefix { $0 == $1 }.count, -name.text.utf8.count)
            }
            guard let model = candidates.max(by: { similarity($0) < similarity($1) }), model != own,
                similarity(model).0 > 0
            else { continue }
            sums[model] = tokens.combined(with: sums[model] ?? TokenUsage(), by: +)
        }
        return sums
    }
}
