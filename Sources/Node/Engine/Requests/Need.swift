import JSON

/// What a request needs a grant for.
package struct Need: Sendable {
    package let verb: Grant.Verb
    package let kind: Grant.Kind
    /// The thing that it is about. Nil where the answer shows what the caller may see, or the body says what it is about: then
    /// the service checks each thing, and the caller needs some grant of that sort.
    package let name: String?
    /// Where it is about many things: what their names have in common.
    package let pattern: AddressPattern?

    private init(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: String?, all pattern: AddressPattern? = nil) {
        (self.verb, self.kind, self.name, self.pattern) = (verb, kind, name, pattern)
    }

    package static func all(_ verb: Grant.Verb, _ kind: Grant.Kind, _ pattern: String) -> Need {
        Need(verb, kind, nil, all: AddressPattern(JSONText.canonical(pattern)) ?? .everything)
    }

    package static func read(_ kind: Grant.Kind, _ name: String? = nil) -> Need { Need(.read, kind, name) }
    package static func write(_ kind: Grant.Kind, _ name: String? = nil) -> Need { Need(.write, kind, name) }
    package static func act(as agent: String) -> Need { Need(.act, .agent, agent) }
    package static func manage(_ part: String) -> Need { Need(.manage, .cluster, part) }
}
