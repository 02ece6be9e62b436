import JSON
import ServiceKit

/// The described skills in an overview. Many clients give a model no access to resources, so a search shows whole schemas.
struct SkillList {
    static let title = "Skills (call delegate with the skill, and its input as JSON in task):"
    /// The limits protect the model's context and the node's time.
    private static let maximumBytes = 8 << 10, maximumSearched = 5_000, summaryBytes = 200

    private(set) var lines: [String] = []

    init(of agents: [JSONValue], matching word: String?) {
        let search = word.map { ByteSearch(Array($0.lowercased().utf8)) }
        let described = agents.lazy.flatMap { $0["capabilities"]?.elements ?? [] }.filter {
            $0["description"] != nil || $0["input_schema"] != nil
        }
        var (found, seen) = ([JSONValue](), Set<String>())
        for skill in described.prefix(Self.maximumSearched) where seen.insert(skill.skillName).inserted {
            guard search?.isFound(in: Array(Self.summary(of: skill).lowercased().utf8)) ?? true else { continue }
            found.insert(skill, at: skill.skillName == word ? 0 : found.count)
        }
        var bytes = 0
        for skill in found where bytes < Self.maximumBytes {
            let line = word == nil ? Self.summary(of: skill) + Self.parameters(of: skill) : Self.details(of: skill)
            lines.append(line)
            bytes += line.utf8.count
        }
        if found.count > lines.count {
            lines.append("and \(found.count - lines.count) more: narrow the list with about")
        }
        if word == nil, found.contains(where: { $0["input_schema"] != nil }) {
            lines.append("For a skill's schema, call overview with its name as about.")
        }
    }

    private static func shortened(_ text: String, to bytes: Int) -> String {
        text.utf8.count <= bytes ? text : String(decoding: text.utf8.prefix(bytes), as: UTF8.self) + "..."
    }

    private static func summary(of skill: JSONValue) -> String {
        let words = shortened(skill["description"]?.string ?? "", to: summaryBytes).utf8.map { max($0, 0x20) }
        return "\(skill.skillName): \(String(decoding: words, as: UTF8.self))"
    }

    private static func parameters(of skill: JSONValue) -> String {
        guard case .object(let properties)? = skill["input_schema"]?["properties"], !properties.isEmpty else {
            return ""
        }
        return " (input: \(shortened(properties.map(\.key).joined(separator: ", "), to: summaryBytes)))"
    }

    private static func details(of skill: JSONValue) -> String {
        let schema = skill["input_schema"].map { " Input schema: \(shortened($0.plain, to: 32 << 10))" } ?? ""
        return "\(skill.skillName): \(shortened(skill["description"]?.string ?? "", to: 4 << 10))\(schema)"
    }
}
