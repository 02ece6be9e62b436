import HyphaClient
import JSON

/// Builds the Chat Completions messages for a task of a prompt agent.
///
/// An input that is a list of messages, or an object with only the field `messages`, is a conversation. Any other input
/// is one message from the user. A list is recognized by an element with a known `role` and a `content`, so that other
/// records with a `role` remain data, and a mistake in one message is an error.
enum PromptMessages {
    private static let roles = ["system", "developer", "user", "assistant", "tool"]

    static func make(system: String, input parts: [TaskPart]) throws -> [JSONValue] {
        var messages = try conversation(in: parts.first?.data ?? .null)
        let rest = messages.isEmpty ? parts : Array(parts.dropFirst())
        if messages.isEmpty || !rest.isEmpty { messages.append(["role": "user", "content": try content(rest)]) }
        guard !system.isEmpty else { return messages }
        // Many chat templates accept only one system message.
        if messages[0]["role"] == "system", let own = messages[0]["content"]?.string {
            return [messages[0].overwritten(by: ["content": .string(system + "\n\n" + own)])] + messages.dropFirst()
        }
        return [["role": "system", "content": .string(system)]] + messages
    }

    /// Empty if the input is not a conversation.
    private static func conversation(in input: JSONValue) throws(TaskFailure) -> [JSONValue] {
        let list = input.elements ?? (input.removing("messages") == nil ? input["messages"]?.elements : nil) ?? []
        guard list.contains(where: isMessage) else { return [] }
        guard let index = list.firstIndex(where: { !isMessage($0) }) else { return list }
        throw TaskFailure(
            "messages[\(index)]: expected a `role` (\(roles.joined(separator: ", "))) and a text or a list as `content`",
            isRetryable: false)
    }

    private static func isMessage(_ value: JSONValue) -> Bool {
        guard let role = value["role"]?.string, roles.contains(role) else { return false }
        return value["content"]?.string != nil || value["content"]?.elements != nil || value["tool_calls"] != nil
    }

    /// The content of a chat message. Of files, providers agree only on images.
    private static func content(_ parts: [TaskPart]) throws -> JSONValue {
        guard parts.contains(where: \.isFile) else { return .string(parts.input.plain) }
        return .array(
            try parts.map { part in
                guard part.isFile else { return ["type": "text", "text": .string([part].input.plain)] }
                guard let type = part.mediaType, type.hasPrefix("image/") else {
                    throw TaskFailure(
                        "a prompt agent accepts text, data and images, but not \([part].input.plain.shown); "
                            + "send its content as text",
                        isRetryable: false)
                }
                return [
                    "type": "image_url",
                    "image_url": ["url": .string(part.url ?? "data:\(type);base64,\(part.base64 ?? "")")],
                ]
            })
    }
}
