"""`Share`: how a limited resource is divided among its owners."""

from raftcache.flow_control.shares import NO_OWNER, Resource

LIMIT = 6_400


def take_all(resource: Resource, owner: int, *, is_admin: bool = False) -> int:
    share = resource.share_of(owner, is_admin)
    share.add(share.allowance(LIMIT))
    return share.held


def test_each_owner_leaves_an_eighth_for_the_next() -> None:
    """The first gets nearly all."""
    resource = Resource()
    assert [5_513, 689, 86] == [take_all(resource, owner) for owner in (1, 2, 3)]


def test_no_number_of_users_takes_the_reserve_of_administrators() -> None:
    """The sum stays within the limit all the same."""
    resource = Resource()
    assert LIMIT - 100 == sum(take_all(resource, owner) for owner in range(1, 50))
    assert 88 == take_all(resource, 50, is_admin=True)


def test_clients_without_a_user_get_everything() -> None:
    """Without access control there is nobody else to keep a share for."""
    assert LIMIT == take_all(Resource(), NO_OWNER)
