import CRDT
import JSON
import Transport

/// Protects the node from cross-site requests and DNS rebinding. It checks every request, including WebSocket upgrades,
/// before routing.
///
/// A web page can make a browser send requests to any address that the browser can reach, including a node on localhost
/// or a private network. Two headers reveal such requests, because a page cannot set them: `Origin` names the page's
/// site (Fetch standard, section 3.2), and `Host` the name that was used to reach the node. With DNS rebinding, a page
/// reaches the node under the page's own name, so the two headers agree. `Host` must therefore be a name that no third
/// party can own.
struct BrowserGate {
    /// Names of this node besides addresses and `localhost`, in lower case.
    var hosts: [String] = []
    /// Sites whose pages may use this node, like `https://app.example`.
    var origins: [String] = []
    /// The last `Host` that was accepted on the loopback interface. Most requests have the same one.
    private var accepted: [UInt8] = []

    /// Domain suffixes that are reserved for local networks, so that no third party can register them (RFC 6762, RFC
    /// 8375).
    private static let localSuffixes = [".local", ".internal", ".home.arpa"]
    /// Pages without cluster data, which any site may link to.
    private static let linkedPages = ["/", "/docs", "/openapi.json"]

    /// The initiator of a request.
    enum Cause: Equatable {
        /// A client that is not a web page, or a page that this node serves.
        case own
        /// A page of another site that may read the response, with the range of its `Origin`.
        case page(Range<Int>)
        /// A browser request of unknown origin: the user's own navigation, or a page of any site. Over plain HTTP to
        /// another machine, a browser names the site only in `Referer`, which a page can omit. Such a request may not
        /// open a stream, because a stream can take work from a queue group.
        case unnamed
    }

    /// Classifies a request by its headers, and refuses it if its `Host` is unknown or a site without permission has
    /// caused it.
    mutating func admit(
        _ head: HTTPRequestHead, _ bytes: RawSpan, isOverLoopback: () -> Bool, members: [String]
    ) throws(Refusal) -> Cause {
        let host = head.host.range
        if !host.isEmpty, !bytes.extracting(host).isEqual(to: accepted) {
            let text = bytes.text(host).lowercased()
            if isKnown(name(in: text)) {
                accepted = bytes.withUnsafeBytes { Array($0[host]) }
            } else if isOverLoopback() || !Self.isLocal(name(in: text)) {
                throw Refusal(
                    .misdirected,
                    "Host: \(text.prefix(128)) is not a name of this node; use its address, or start it with --host "
                        + "\(name(in: text).prefix(128))")
            }
        }
        guard let origin = head.header("origin", in: bytes) else {
            return try cause(head, bytes)
        }
        let text = bytes.text(origin).lowercased()
        if Self.isOwn(text, bytes.text(host)) { return .own }
        guard origins.contains(text) || members.contains(where: { Self.isSite(text, ofMember: $0) }) else {
            throw Refusal(
                .forbidden,
                "the origin \(text.prefix(128)) may not use this node; start the node with --origin to allow it")
        }
        return .page(origin)
    }

    /// The site of a URL, as browsers name it in `Origin` (RFC 6454, section 6.2): without the path, and without the
    /// scheme's own port.
    static func site(of url: String) -> String {
        let parts = url.lowercased().split(separator: "/", maxSplits: 3, omittingEmptySubsequences: false)
        guard parts.count >= 3 else { return url.lowercased() }
        let port = parts[0] == "https:" ? ":443" : ":80"
        return "\(parts[0])//\(parts[2].hasSuffix(port) ? parts[2].dropLast(port.count) : parts[2])"
    }

    /// Whether an origin is the site of a member's URL. A member at 127.0.0.1 also serves its pages as `localhost`.
    private static func isSite(_ origin: String, ofMember url: String) -> Bool {
        let (member, loopback) = (site(of: url), "http://127.0.0.1:")
        return origin == member
            || member.hasPrefix(loopback) && origin == "http://localhost:\(member.dropFirst(loopback.count))"
    }

    /// Refuses cross-site loads that carry no `Origin`, such as images and frames. Following a link is allowed.
    private func cause(_ head: HTTPRequestHead, _ bytes: RawSpan) throws(Refusal) -> Cause {
        func value(_ name: StaticString) -> String? { head.header(name, in: bytes).map { bytes.text($0) } }
        guard let site = value("sec-fetch-site") else {
            // Without `Sec-Fetch-Site`, only a browser's `GET` or `HEAD` can be an undetected cross-site request,
            // because browsers send `Origin` with all other methods.
            guard head.method == .get || head.method == .head, value("user-agent")?.hasPrefix("Mozilla/") == true,
                !Self.isOwn((value("referer") ?? "").lowercased(), bytes.text(head.host.range))
            else { return .own }
            return .unnamed
        }
        guard site != "same-origin", site != "none" else { return .own }
        if value("sec-fetch-mode") == "navigate", value("sec-fetch-dest") == "document",
            Self.linkedPages.contains(bytes.text(head.path.range))
        {
            return .own
        }
        throw Refusal(
            .forbidden,
            "a page of another site may not load this; start the node with --origin to allow a site")
    }

    /// Whether a URL or origin has exactly this host and port.
    private static func isOwn(_ address: String, _ host: String) -> Bool {
        let parts = address.split(separator: "/", maxSplits: 3, omittingEmptySubsequences: false)
        return parts.count >= 3 && ["http:", "https:"].contains(parts[0]) && parts[1].isEmpty
            && parts[2].utf8.elementsEqual(host.lowercased().utf8)
    }

    private func isKnown(_ name: Substring) -> Bool {
        name == "localhost" || SocketAddress.isNumeric(name) || hosts.contains { $0 == name }
    }

    private static func isLocal(_ name: Substring) -> Bool {
        !name.contains(".") || localSuffixes.contains { name.hasSuffix($0) }
    }

    /// A host without its port and the dot at its end.
    private func name(in host: String) -> Substring {
        var name = host[...]
        if let colon = name.lastIndex(of: ":"), !name[colon...].contains("]") { name = name[..<colon] }
        return name.hasSuffix(".") ? name.dropLast() : name
    }
}
