"""The AWS credentials that a user's own tools would find. Token services are mocks on the switch."""

import hashlib
import json
import time
from urllib.parse import parse_qsl

from case import Case, contains, equal, test
from cluster import USER, wait_until
from imitations import Private, element
from probe import digest
from proxy import Proxy, Request, Responder, Response
from servers import BUCKET, KEYS, SECRET_KEY

OBJECTS = {"f": b"first", "g": b"second"}
HOUR = 3600


def serve(case: Case, accepted: str) -> Private:
    case.proxy.respond = bucket = Private(OBJECTS)
    bucket.accepted = accepted
    return bucket


def upstream(case: Case) -> str:
    return f"HOME={case.local} kos upstream d s3://{BUCKET} --endpoint {case.proxy.url}"


def save_profile(case: Case, name: str, key: str) -> None:
    case.write_local(".aws/credentials", f"[{name}]\naws_access_key_id={key}\naws_secret_access_key={SECRET_KEY}\n")


def save_process(case: Case, key: str, seconds: int) -> None:
    """Gives the profile `lab` a `credential_process`, whose credentials are valid for `seconds` after each call."""
    reply = json.dumps({"Version": 1} | session(key, "%s"))
    case.write_local("login", f"printf '{reply}' $(date -u -d '{seconds} seconds' +%FT%TZ)\n")
    case.write_local(".aws/config", f"[profile lab]\ncredential_process=sh {case.local}/login\n")


def session(key: str, expiry: str) -> dict[str, str]:
    return {"AccessKeyId": key, "SecretAccessKey": SECRET_KEY, "SessionToken": "session", "Expiration": expiry}


def in_an_hour() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + HOUR))


def renewers(case: Case) -> list[str]:
    return case.helpers("renew", rf"endpoint={case.proxy.url}\b")


def token_service(case: Case, name: str, respond: Responder) -> str:
    """Starts a mock, and returns the variables that select it."""
    service = Proxy(respond)
    case.cleanup.callback(service.close)
    # If the endpoint were ignored, the request for the real service would end at the mock too, and fail there.
    return f"AWS_REGION=us-east-1 AWS_ENDPOINT_URL_{name}={service.url} HTTPS_PROXY={service.url}"


@test()
def profile_gives_keys_region_and_endpoint(case: Case) -> None:
    serve(case, "LAB")
    save_profile(case, "lab", "LAB")
    case.write_local(".aws/config", f"[profile lab]\nregion=eu-north-1\nendpoint_url={case.proxy.url}\n")
    # The proxy keeps the requests on the switch, even if the profile's endpoint is ignored.
    case.run(f"HOME={case.local} AWS_PROFILE=lab HTTPS_PROXY={case.proxy.url} kos upstream d s3://{BUCKET}")
    case.check(OBJECTS, on=3)
    contains(case.proxy.requests[-1].headers["authorization"], "/eu-north-1/s3/")
    equal(renewers(case), [])


@test()
def expiring_credentials_are_renewed(case: Case) -> None:
    bucket = serve(case, "EARLY")
    save_process(case, "EARLY", 6)
    case.run(f"AWS_PROFILE=lab {upstream(case)}")
    case.check({"f": OBJECTS["f"]})
    save_process(case, "LATE", HOUR)
    bucket.accepted = "LATE"
    keys = f"/kos/home/{USER}/.kos-upstream/dir-{case.row()['inode']}"
    wait_until("the keys are renewed", lambda: "=LATE" in case.run(f"cat {keys}"))
    case.check(OBJECTS, on=3)
    equal(len(renewers(case)), 1)
    case.remove()
    wait_until("the renewer has ended", lambda: not renewers(case))


@test()
def renew_replaces_a_dead_renewer(case: Case) -> None:
    bucket = serve(case, "EARLY")
    save_process(case, "EARLY", HOUR)
    case.run(f"AWS_PROFILE=lab {upstream(case)}")
    (renewer,) = renewers(case)
    case.run(f"kill {renewer}")
    bucket.accepted = "LATE"
    equal(case.probe("read('d/f')"), "EACCES")
    contains(case.row()["error"], "kos upstream --renew")
    save_process(case, "LATE", HOUR)
    contains(case.run(f"HOME={case.local} kos upstream --renew d"), "the AWS profile lab")
    wait_until("reads work again", lambda: case.probe("read('d/f')") == digest(OBJECTS["f"]))
    equal(len(renewers(case)), 1)


@test()
def web_identity_is_exchanged(case: Case) -> None:
    def respond(request: Request) -> Response:
        if dict(parse_qsl(request.body.decode())).get("WebIdentityToken") != "identity":
            return Response(403)
        result = element("Credentials", **session("WEB", in_an_hour()))
        return Response(
            200, element("AssumeRoleWithWebIdentityResponse", AssumeRoleWithWebIdentityResult=result).encode()
        )

    serve(case, "WEB")
    case.write_local("token", "identity")
    role = f"AWS_ROLE_ARN=arn:aws:iam::000000000000:role/lab AWS_WEB_IDENTITY_TOKEN_FILE={case.local}/token"
    case.run(f"{token_service(case, 'STS', respond)} {role} {upstream(case)}")
    case.check(OBJECTS)


@test()
def sso_login_is_exchanged(case: Case) -> None:
    def respond(request: Request) -> Response:
        if request.headers.get("x-amz-sso_bearer_token") != "login":
            return Response(401)
        keys = {"accessKeyId": "SSO", "secretAccessKey": SECRET_KEY, "sessionToken": "session"}
        reply = {"roleCredentials": keys | {"expiration": int(time.time() + HOUR) * 1000}}
        return Response(200, json.dumps(reply).encode())

    serve(case, "SSO")
    profile = "[default]\nsso_session=lab\nsso_account_id=000000000000\nsso_role_name=reader\n"
    case.write_local(
        ".aws/config", f"{profile}[sso-session lab]\nsso_region=us-east-1\nsso_start_url={case.proxy.url}\n"
    )
    command = f"{token_service(case, 'SSO', respond)} {upstream(case)}"
    contains(case.fails(command), "the login has failed")
    token = json.dumps({"accessToken": "login", "expiresAt": in_an_hour()})
    case.write_local(f".aws/sso/cache/{hashlib.sha1(b'lab').hexdigest()}.json", token)
    case.run(command)
    case.check(OBJECTS)


@test()
def refusals_name_the_credentials(case: Case) -> None:
    serve(case, "OTHER")
    save_profile(case, "lab", "LAB")
    for variables, source in (
        ("", "none"),
        (KEYS, "the variable AWS_ACCESS_KEY_ID"),
        ("AWS_PROFILE=lab", "the AWS profile lab"),
        ("AWS_DEFAULT_PROFILE=lab", "the AWS profile lab"),
        ("AWS_PROFILE=misspelt", "none, because the login has failed"),
    ):
        output = case.fails(f"{variables} {upstream(case)}")
        contains(output, f"credentials used: {source}")
        assert SECRET_KEY not in output


@test()
def refused_login_falls_back_to_anonymous_access(case: Case) -> None:
    serve(case, "")
    contains(case.fails(f"{KEYS} {upstream(case)}"), "InvalidAccessKeyId")
    save_profile(case, "default", "ELSEWHERE")
    contains(case.run(upstream(case)), "using anonymous access")
    case.check(OBJECTS)


@test()
def session_token_in_a_variable_causes_a_warning(case: Case) -> None:
    serve(case, "LAB")
    contains(case.run(f"{KEYS} AWS_ACCESS_KEY_ID=LAB AWS_SESSION_TOKEN=session {upstream(case)}"), "cannot be renewed")
    equal(case.proxy.requests[-1].headers["x-amz-security-token"], "session")
