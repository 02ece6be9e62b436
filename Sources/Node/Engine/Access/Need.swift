import JSON

/// A grant that a request requires.
package struct Need: Sendable {
    package let verb: Grant.Verb
    package let kind: Grant.Kind
    /// The resource's name. Nil if the response is filtered by the caller's grants or the body names the resource. The
    /// caller then needs some grant of this verb and kind, and the service checks each resource.
    package let name: Name?
    /// For a request about many resources: a pattern that matches their names.
    package let pattern: AddressPattern?

    private init(_ verb: Grant.Verb, _ kind: Grant.Kind, _ name: Name?, all pattern: AddressPattern? = nil) {
        (self.verb, self.kind, self.name, self.pattern) = (verb, kind, name, pattern)
    }

    /// The same need for one resource.
    package func naming(_ name: Name) -> Need { Need(verb, kind, name) }

    /// Whether it manages the cluster, which in a cluster with a key takes a credential.
    var isManagement: Bool { verb == .manage || kind == .cluster && name == "tokens" }

    /// The request parameter that a route's placeholder refers to, such as `id` for the name `{id}`.
    package var parameter: String? { name?.text.dropping(prefix: "{").map { String($0.dropLast()) } }

    package static func all(_ verb: Grant.Verb, _ kind: Grant.Kind, _ pattern: String) -> Need {
        Need(verb, kind, nil, all: AddressPattern(JSONText.canonical(pattern)) ?? .everything)
    }

    package static func read(_ kind: Grant.Kind, _ name: Name? = nil) -> Need { Need(.read, kind, name) }
    package static func write(_ kind: Grant.Kind, _ name: Name? = nil) -> Need { Need(.write, kind, name) }
    package static func use(_ kind: Grant.Kind, _ name: Name? = nil) -> Need { Need(.use, kind, name) }
    package static func define(_ task: Name? = nil) -> Need { Need(.define, .task, task) }
    package static func start(_ task: Name? = nil) -> Need { Need(.start, .task, task) }
    package static func work(_ task: Name? = nil) -> Need { Need(.work, .task, task) }
    package static func act(as agent: Name) -> Need { Need(.act, .agent, agent) }
    package static func manage(_ part: Name) -> Need { Need(.manage, .cluster, part) }
}
