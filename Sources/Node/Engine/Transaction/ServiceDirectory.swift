/// A registry of the node's services by type, for `Transaction.with`. The engine stores them but never calls one.
///
/// The directory records which services were accessed for writing. The core therefore knows whose background work and
/// deadline may have changed, and no service has to report that itself.
package final class ServiceDirectory: @unchecked Sendable {
    package final class Entry<Service: ~Copyable>: @unchecked Sendable {
        /// The service's position in the list of services.
        package let number: Int
        private let touched: Touched

        /// Access that does not wake the service. It is for the core, which runs the service's work, and for state that
        /// no background work reads.
        package var unobserved: Service

        /// The service. A mutating access wakes it.
        package var service: Service {
            _read { yield unobserved }
            _modify {
                touched.services.insert(number)
                yield &unobserved
            }
        }

        fileprivate init(_ service: consuming Service, number: Int, _ touched: Touched) {
            self.number = number
            self.touched = touched
            unobserved = service
        }
    }

    /// The entries share this object, because a reference to the directory would be a cycle.
    fileprivate final class Touched {
        var services = ServiceMask()
    }

    private var types: [ObjectIdentifier] = []
    private var entries: [AnyObject] = []
    private var dependents: [ServiceMask] = []
    private let touched = Touched()

    package init() {}

    package func add<Service: ~Copyable>(_ service: consuming Service) -> Entry<Service> {
        precondition(types.count < ServiceMask.capacity, "a node has at most \(ServiceMask.capacity) services")
        let entry = Entry(service, number: types.count, touched)
        types.append(ObjectIdentifier(Service.self))
        entries.append(entry)
        dependents.append(ServiceMask())
        return entry
    }

    package subscript<Service: ~Copyable>(type: Service.Type) -> Entry<Service> {
        unsafeDowncast(entries[number(of: ObjectIdentifier(type))], to: Entry<Service>.self)
    }

    /// The position of a service in the list of services. The list is so short that a scan is faster than hashing.
    package func number(of type: ObjectIdentifier) -> Int {
        guard let number = types.firstIndex(of: type) else {
            preconditionFailure("a service that is in use is missing from the list of services")
        }
        return number
    }

    /// Declares that the background work of `dependent` reads the state of `source`. It wakes whenever `source` has run.
    package func wake<Dependent: ~Copyable, Source: ~Copyable>(_ dependent: Dependent.Type, after source: Source.Type) {
        dependents[self[source].number].insert(self[dependent].number)
    }

    // MARK: - For the core

    package func dependents(of number: Int) -> ServiceMask { dependents[number] }

    package var hasTouched: Bool { !touched.services.isEmpty }

    /// The services that were accessed for writing since the last call.
    package func takeTouched() -> ServiceMask { exchange(&touched.services, with: ServiceMask()) }
}

/// Lets a service call one that it uses without a mutable `Transaction`. It is set in `Service.configure`.
package struct ServiceReference<Service: ~Copyable>: Sendable {
    private var found: ServiceDirectory.Entry<Service>?

    package init() {}

    package init(_ services: ServiceDirectory) { found = services[Service.self] }

    package var entry: ServiceDirectory.Entry<Service> {
        guard let found else { preconditionFailure("a service is used before it was configured") }
        return found
    }
}

/// A set of services, by their positions in the list of services.
package struct ServiceMask: Equatable, Sendable {
    static let capacity = UInt64.bitWidth

    private var bits: UInt64 = 0

    package init() {}

    package var isEmpty: Bool { bits == 0 }

    package func contains(_ number: Int) -> Bool { bits & (1 << number) != 0 }

    package mutating func insert(_ number: Int) { bits |= 1 << number }

    package mutating func remove(_ number: Int) { bits &= ~(1 << number) }

    package mutating func formUnion(_ other: ServiceMask) { bits |= other.bits }

    /// The lowest member that is at least `number`.
    package func first(from number: Int) -> Int? {
        let rest = bits & (.max << number)
        return rest == 0 ? nil : rest.trailingZeroBitCount
    }

    package mutating func popFirst() -> Int? {
        guard bits != 0 else { return nil }
        defer { bits &= bits - 1 }
        return bits.trailingZeroBitCount
    }
}
