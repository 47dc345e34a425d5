import pytest

from tests.e2e.learning import check_a_first_drafter_is_learned

pytestmark = pytest.mark.e2e


async def test_a_first_drafter_is_learned_served_to_its_tenant_and_rolled_back(tmp_path):
    await check_a_first_drafter_is_learned(tmp_path)
