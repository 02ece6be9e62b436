import CRDT
import Engine
import Gossip
import JSON

extension Reaction {
    /// Answers a request with a list as Soorma's registry shows it: `{"<name>":[…],"count":2}`. `append` writes one
    /// element and says whether there was anything to write.
    package mutating func reply<Element>(
        _ id: RequestID, _ name: StaticString, list: some Sequence<Element>, _ append: (Element, inout [UInt8]) -> Bool
    ) {
        reply(id) { out in
            out.append(constant: "{\"")
            out.append(constant: name)
            out.append(constant: "\":[")
            let start = out.count
            var count = 0
            for element in list where out.count - start < Self.longListBytes {
                let end = out.count
                if count > 0 { out.append(UInt8(ascii: ",")) }
                if append(element, &out) { count += 1 } else { out.removeLast(out.count - end) }
            }
            out.append(constant: "],\"count\":")
            out.append(json: count)
            out.append(UInt8(ascii: "}"))
        }
    }
}

extension NodeError {
    /// A write would exceed a bound of its service, which counts such refusals.
    package static func noRoom(_ refused: inout Int, _ message: String) -> NodeError {
        refused += 1
        return NodeError(status: 507, message: message)
    }
}
