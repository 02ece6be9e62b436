import Testing

@testable import JSON

@Suite("The secret scrubber")
struct SecretScrubberTests {
    @Test(
        "removes the marked parts, and nothing more in a second pass",
        arguments: [
            "«hyt_ab.acme_0123456789» and «hyo_0123456789», «hyk1_0123456789»", "/ws?ticket=«eyJ1bnRpbCI6.c2VhbA»&a=1",
            "«eyJhbGciOi.eyJzdWIi.c2ln.»", "https://node/a/«hyt_0123456789»", "密钥«sk-ant-0123456789»",
            #"line\n«sk-0123456789»"#, "a%20«AIza0123456789»", "\u{1b}[31m«gsk_0123456789»", "x«hyo_0123456789»",
            "Authorization: Bearer «abc»", "authorization: Basic «YTpi=»", "password=«p$s!w0rd»&user=ada",
            #"{"api_key": "«two words»", "n": 1}"#, "PASSWORD=«mysecret»", "token «a1b2»", "--token «abc»",
            "postgres://«ada:p@ss»@localhost/db", "mail «rené@example.org» now",
            "-----BEGIN RSA PRIVATE KEY-----«\nMIIB\nAAAA\n»-----END RSA PRIVATE KEY----- failed",
            "Command '['db', '--password', '«a b»', '-v']' returned", "password=b'«x»'", "(b'x-api-key', b'«x»')",
            "spawnargs: [\n    '--token',\n    '«x»'\n  ]", "Map(1) { 'secret' => '«x»' }", "{'token': ['«x»']}",
            "api_key=SecretStr('«x»')", "secret=bytearray(b'«x»')", "env['PASSWORD'] = '«x»'", "{ secretKey: `«a'b»` }",
            #"password='«a\'b»' n=1"#, "[ 'authorization', 'Bearer «x»' ]", "['--no-password', '--token', '«x»']",
            "{'type': 'token', 'secret': '«x»'}", "{'Cookie': '«a=1; b=2»'}", "`token`, `role`",
            "https://h/?key=«0123abcd»&a=1", "DB_PASS=«x» STRIPE_KEY=«y»", "{'DB_PASS': '«x»'}",
            "postgres://«u:hun/ter@22»@h/db", "http://[::1]/a@b", "STRIPE_KEY is not set", "key=a sort_key=b",
            "", "password:", "task-0123456789 used 3 tokens", "the token has expired; run `hypha token create`",
            "http://localhost:5000/a@b", "KeyError: 'token'", #"{"code": "invalid_api_key", "type": "error"}"#,
        ])
    func text(sample: String) {
        let pieces = sample.split(omittingEmptySubsequences: false) { "«»".contains($0) }.map(String.init)
        let expected = pieces.indices.map { $0 % 2 == 0 ? pieces[$0] : SecretScrubber.mark }.joined()
        #expect(SecretScrubber.clean(pieces.joined()) == expected)
        #expect(SecretScrubber.clean(expected) == expected)
    }

    @Test("cleans the keys of an object, and the strings in fields with a secret's name")
    func json() {
        let value: JSONValue = [
            "a@b.org": "x", "c@d.org": "x", "Secret": ["x"], "tokens": "7", "": ["hyo_0123456789"],
        ]
        let expected: JSONValue = [
            "[removed] 0": "x", "[removed] 1": "x", "Secret": ["[removed]"], "tokens": "7", "": ["[removed]"],
        ]
        #expect(SecretScrubber.clean(value) == expected)
        let arguments: JSONValue = ["--password", "x", "bad token", "y"]
        #expect(SecretScrubber.clean(arguments) == ["--password", "[removed]", "bad token", "y"])
    }

    @Test("removes a token between any two fragments of its own syntax")
    func neighbours() {
        let fragments = [
            "", "token", "token ", "secret=\"", "Basic ", "a://", "@", "a@b.c", "PRIVATE KEY-----", "-----END ", "É",
            "[removed]",
        ]
        for first in fragments {
            for second in fragments {
                for last in fragments {
                    let cleaned: String = SecretScrubber.clean(first + second + "hyt_0123456789" + last)
                    #expect(!cleaned.contains("0123"), "\(cleaned)")
                }
            }
        }
    }
}
