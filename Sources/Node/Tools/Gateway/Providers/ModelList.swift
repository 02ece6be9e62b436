import HyphaClient
import JSON
import ModelAPI

/// The limits that a provider states for a model.
struct ModelLimits: Equatable, Sendable {
    var outputTokens: Int?, contextTokens: Int?
}

/// A provider's response to `GET /models`.
struct ModelList: Equatable, Sendable {
    private(set) var models: [Name: ModelLimits] = [:]
    let tolerance: ServerTolerance

    init?(_ json: JSONValue) {
        guard let entries = json["data"]?.elements ?? (json["data"] == .null ? [] : nil) else { return nil }
        let owners = Set(entries.compactMap { $0["owned_by"]?.string })
        let isConcurrent = entries.isEmpty || !owners.isDisjoint(with: ["library", "llamacpp", "vllm", "sglang"])
        // Ollama names a model's namespace, which may be `me` too, but it sends no `permissions`.
        let isInterrupting = owners == ["me"] && entries.allSatisfy { $0["permissions"] != nil }
        tolerance = isConcurrent ? .concurrent : isInterrupting ? .interrupting : .unknown
        for entry in entries where models.count < Announcement.maximumModels {
            guard let name = entry["id"]?.string, (1...256).contains(name.utf8.count), name != "*" else { continue }
            models[Name(name)] = ModelLimits(
                outputTokens: Self.count(entry["max_tokens"], entry["max_completion_tokens"]),
                contextTokens: Self.count(
                    entry["max_model_len"], entry["meta"]?["n_ctx"], entry["context_length"], entry["context_window"]))
        }
    }

    private static func count(_ values: JSONValue?...) -> Int? {
        values.compactMap { $0?.wholeNumber }.first { (16...100_000_000).contains($0) }
    }
}
